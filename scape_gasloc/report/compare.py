"""Shows several runs in one picture and one table: what each reaches, and for how many bytes."""

import html
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from scape_gasloc.report import _report, metrics
from scape_gasloc.report._labels import labels, names
from scape_gasloc.report._report import (
    RunResults,
    add_legend,
    grid_of_gaps,
    html_grid,
    html_page,
    log_ticks,
    save_figure,
    svg,
    write_page,
)
from scape_gasloc.report.progress import amount, quantity

COLUMNS = (
    "run",
    "steps",
    "tokens",
    "epochs",
    "train loss",
    "validation loss",
    "tokens/s",
    "bytes per worker and step",
    "times fewer, whole run",
)
_STYLE = """
body { font: 15px system-ui, sans-serif; margin: 2em } td, th { padding: .2em 1.2em .2em 0; text-align: left }
svg { width: 100%; height: auto }
"""


def table(runs: Sequence[RunResults]) -> list[tuple[str, ...]]:
    """Returns a row of COLUMNS per run, best validation loss first. Unfinished runs show their latest values."""
    ranked = _rank_runs(runs)
    return [(label, *_table_row(run)) for label, run in zip(labels(ranked), ranked, strict=True)]


def _rank_runs(runs: Sequence[RunResults]) -> list[RunResults]:
    return [run for group in _alike(runs) for run in sorted(group, key=_rank)]


def _rank(run: RunResults) -> tuple[bool, float]:
    # NaN is neither above nor below a number, and would leave the order to chance.
    loss = _validation_loss(run)
    return math.isnan(loss), loss


def _alike(runs: Sequence[RunResults]) -> list[list[RunResults]]:
    """Groups the runs by their validation data: by checksums if all runs have recorded them, and else by settings."""
    has_checksums = all("validation_data" in run.summary for run in runs)
    groups: dict[str, list[RunResults]] = {}
    for run in runs:
        data = run.config.get("data", {})
        by_settings = data.get("source"), data.get("weights") or None
        text = run.summary["validation_data"] if has_checksums else by_settings
        groups.setdefault(repr((text, data.get("length"))), []).append(run)
    return list(groups.values())


def _unlike_note(runs: Sequence[RunResults]) -> str:
    """Returns a warning if not all validation losses compare, and else ""."""
    groups = _alike(runs)
    if len(groups) <= 1:
        return ""
    name_of = dict(zip(map(id, runs), names(runs), strict=True))  # by id, since runs cannot be hashed
    listed = "; ".join(", ".join(name_of[id(run)] for run in group) for group in groups)
    return (
        "WARNING: the runs were validated on different data, mixtures or sequence lengths, so they are ranked only within "
        f"these groups: {listed}."
    )


def _validation_loss(run: RunResults) -> float:
    values = metrics.series(run.records, "validation_loss")[1]
    return run.summary.get("validation_loss", values[-1] if values else float("inf"))


def _table_row(run: RunResults) -> tuple[str, ...]:
    if not run.summary:
        return _unfinished_run_row(run)
    summary = run.summary
    train_loss, speed = _report._format_training(summary)
    return (
        f"{summary['steps']}",
        *_tokens_and_epochs(run, summary["steps"]),
        train_loss,
        f"{summary['validation_loss']:.4f}",
        speed,
        amount(summary["bytes_per_step"]),
        _format_ratio(summary["dense_bytes_total"], summary["bytes_sent_total"]),
    )


def _unfinished_run_row(run: RunResults) -> tuple[str, ...]:
    steps, losses = metrics.series(run.records, "loss_mean")
    last: dict[str, Any] = next((r for r in reversed(run.records) if "tokens_per_sec" in r), {})
    last_step, validation = steps[-1] if steps else 0, _validation_loss(run)
    return (
        f"{last_step} of {run.config['run']['steps']}",
        *_tokens_and_epochs(run, last_step),
        f"{losses[-1]:.4f}" if losses else "-",
        f"{validation:.4f}" if validation != math.inf else "-",
        quantity(last.get("tokens_per_sec", 0)),
        amount(last.get("wire_bytes", 0)),
        _format_ratio(last.get("dense_bytes_total", 0), last.get("bytes_sent_total", 0)),
    )


def _tokens_and_epochs(run: RunResults, step: int) -> tuple[str, str]:
    epochs = run._latest.get("epochs")
    return quantity(run._tokens_at([step])[0]), "-" if epochs is None else f"{epochs:.3g}"


def _format_ratio(dense: float, sent: float) -> str:
    return f"{dense / sent:.1f}" if sent else "-"


def _clocks(runs: Sequence[RunResults]) -> dict[str, tuple[str, str]]:
    """Returns the title and unit of each time axis. If all runs simulate their links, this machine's time is left out."""
    simulated = [run for run in runs if any("simulated_secs" in record for record in run.records)]
    clocks = {} if len(simulated) == len(runs) else {"secs": ("time", "seconds, with compilation")}
    if simulated:
        links = ", ".join(sorted({str(run.config["link"]["bandwidth"]) for run in simulated}))
        clocks["simulated_secs"] = f"time on simulated links of {links}", "seconds, without compilation"
    return clocks


def _by_tokens(run: RunResults, key: str) -> tuple[np.ndarray, np.ndarray]:
    steps, values = metrics.series(run.records, key)
    return run._tokens_at(steps), np.array(values)


def _gaps(run: RunResults, baseline: RunResults) -> tuple[np.ndarray, np.ndarray]:
    """Returns the tokens at each of a run's validations, and its loss minus the baseline's at that many tokens.

    Both are empty if the two were validated on different data. A gap is NaN outside the baseline's range.
    """
    tokens, losses = _by_tokens(run, "validation_loss")
    base_tokens, base_losses = _by_tokens(baseline, "validation_loss")
    have_same_data = len(_alike([run, baseline])) == 1
    if not base_tokens.size or not have_same_data:
        return tokens[:0], losses[:0]
    return tokens, losses - np.interp(tokens, base_tokens, base_losses, left=np.nan, right=np.nan)


def figure(runs: Sequence[RunResults]) -> Figure:
    """Plots the losses and their gaps against tokens, and validation loss against time and bytes sent."""
    clocks = _clocks(runs)
    count = 4 + len(clocks)
    rows, legend_height = math.ceil(count / 2), 0.11 * len(runs)
    drawing = Figure(figsize=(12, 4 * rows + legend_height), layout="constrained")
    panels = [drawing.add_subplot(rows, 2, number + 1) for number in range(count)]
    validation, gaps, training, by_bytes, *by_time = panels
    anything_sent = False
    for number, run in enumerate(runs):
        # There are ten colours, after which the style of the line changes.
        style: dict[str, Any] = {"color": f"C{number % 10}", "ls": ("-", "--", ":", "-.")[number // 10 % 4]}
        training.plot(*_by_tokens(run, "loss_mean"), **style)
        validation.plot(*_by_tokens(run, "validation_loss"), **style, marker="o", markersize=3)
        gaps.plot(*_gaps(run, runs[0]), **style, marker="o", markersize=3)
        for axes, over in [(by_bytes, "bytes_sent_total"), *zip(by_time, clocks, strict=True)]:
            # A single worker sends nothing, which a logarithmic axis cannot show.
            points = [r for r in run.records if "validation_loss" in r and r.get(over)]
            values, losses = ([r[key] for r in points] for key in (over, "validation_loss"))
            axes.plot(values, losses, **style, marker="o", markersize=3)
            if axes is by_bytes and points:
                anything_sent = True
    titles = "validation loss", "validation loss minus the blue run's", "training loss"
    for axes, title in zip((validation, gaps, training), titles, strict=True):
        axes.set(title=title, xlabel="tokens")
        axes.xaxis.set_major_formatter(EngFormatter())
    grid_of_gaps(gaps)
    by_bytes.set(title="validation loss for bytes sent per worker", xlabel="bytes")
    if anything_sent:
        by_bytes.set_xscale("log")
        by_bytes.tick_params(axis="x", labelrotation=45)
        log_ticks(by_bytes.xaxis, EngFormatter(unit="B"))  # after the scale, which sets its own
    for axes, (title, unit) in zip(by_time, clocks.values(), strict=True):
        axes.set(title=f"validation loss over {title}", xlabel=unit)
    for axes in panels:
        axes.set_ylabel("nats per token")
        axes.grid(alpha=0.3)
    add_legend(drawing, training.lines, labels(runs), loc="outside upper center", ncols=min(2, len(runs)))
    return drawing


def write(runs: Sequence[RunResults], picture: str | Path) -> tuple[Path, Path]:
    """Writes the picture (.png) and next to it a page with picture and table (.html). Returns both paths."""
    picture = Path(picture)
    picture.parent.mkdir(parents=True, exist_ok=True)
    drawing = figure(runs)
    save_figure(drawing, picture, format="png", dpi=110)
    image = svg(drawing)
    page = picture.with_suffix(".html")
    content = f"{image}{html_grid(COLUMNS, table(runs))}<p>{html.escape(_unlike_note(runs))}</p>"
    write_page(page, html_page(f"Comparison of {len(runs)} runs", _STYLE, content))
    return picture, page
