"""Shows plans, scaling curves and comparisons as tables, JSON and a picture."""

import datetime
import platform
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FixedLocator, NullLocator, PercentFormatter, StrMethodFormatter

from scape_gasloc import _json
from scape_gasloc.report.progress import amount, duration
from scape_gasloc.simulate._plan import DENSE, Plan, as_dict, curve_methods
from scape_gasloc.simulate._simulate import Comparison, Prediction
from scape_gasloc.simulate._time_to_loss import Candidate, fastest

COLUMNS = ("method", "step ms", "compute ms", "exposed ms", "update ms", "to dense", "sent")
CANDIDATE_COLUMNS = ("way", "step ms", "compute ms", "communication", "round", "steps", "total")
MEASURED_COLUMNS = ("method", "Mbit/s", "predicted s", "measured s", "error")
GOAL = 0.15  # relative error of a prediction


def plan_rows(rows: Sequence[Prediction]) -> list[tuple[str, ...]]:
    """Formats predictions as table rows that match `COLUMNS`. They must include dense AdamS."""
    dense = next(row for row in rows if row.method == DENSE.name)
    table = []
    for row in rows:
        times = map(_format_ms, (row.step_secs, row.compute_secs, row.exposed_secs, row.update_secs))
        table.append((row.method, *times, f"{dense.step_secs / row.step_secs:.2f}x", amount(row.sent_bytes)))
    return table


def candidate_rows(candidates: Sequence[Candidate]) -> list[tuple[str, ...]]:
    """Formats the fastest candidate of each name, the advised one first, as rows that match `CANDIDATE_COLUMNS`."""
    rows: dict[str, tuple[str, ...]] = {}
    for x in (fastest(candidates), *sorted(candidates, key=lambda x: x.total_secs)):
        step = x.step
        length = "" if x.config.outer.name == "none" else f"{step.local_steps:g}"
        exposed_share = step.exposed_secs / step.step_secs
        times = _format_ms(step.step_secs), _format_ms(step.compute_secs), f"{exposed_share:.0%}"
        rows.setdefault(x.name, (x.name, *times, length, f"{x.config.run.steps:,}", total_time(x)))
    return list(rows.values())


def total_time(candidate: Candidate) -> str:
    days = candidate.total_secs / 86400
    return f"{days:,.1f} days" if days >= 2 else duration(candidate.total_secs)


def curve_rows(curves: Mapping[str, Sequence[Prediction]]) -> list[tuple[str, ...]]:
    """Formats each method's step times in milliseconds, with a column per worker count."""
    return [(name, *(_format_ms(row.step_secs) for row in rows)) for name, rows in curves.items()]


def measured_rows(comparisons: Sequence[Comparison]) -> list[tuple[str, ...]]:
    """Formats comparisons as rows that match `MEASURED_COLUMNS`, and counts those within the goal in a last row."""
    rows = []
    for c in comparisons:
        secs = (f"{value:.3f}" for value in (c.predicted_secs, c.measured_secs))
        rows.append((c.method, f"{c.bandwidth / 1e6:g}", *secs, f"{c.error:+.0%}"))
    near = sum(abs(c.error) <= GOAL for c in comparisons)
    return [*rows, (f"{near} of {len(comparisons)} within {GOAL:.0%}", "", "", "", "")]


def _format_ms(secs: float) -> str:
    return f"{secs * 1e3:,.0f}" if secs >= 0.1 else f"{secs * 1e3:.3g}"


def markdown(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Returns the lines of a Markdown table."""
    return [f"| {' | '.join(line)} |" for line in (columns, ["---"] * len(columns), *rows)]


def write_scaling(
    folder: Path,
    plan: Plan,
    rows: Sequence[Prediction],
    text: Sequence[str],
    *,
    workers: Sequence[int],
    title: str,
    command: str,
) -> None:
    """Writes scaling.md, scaling.json and scaling.png, with `text` above the tables."""
    methods, columns = curve_methods(), ("method", *(f"{w}" for w in workers))
    strong, weak = (dict(plan.curve(methods, workers, strong=kind)) for kind in (True, False))
    versions = f"Python {platform.python_version()}, JAX {jax.__version__}, {datetime.date.today()}"
    all_tokens, worker_tokens = plan.config.tokens_per_step, plan.tokens()
    paragraphs = [
        "# Scaling",
        f"Predicted by `scape_gasloc/simulate`, not measured. {versions}.",
        f"    {command}",
        *text,
        "\n".join(markdown(COLUMNS, plan_rows(rows))),
        f"Step in ms by workers, strong scaling: {all_tokens:,} tokens a step of all together.",
        "\n".join(markdown(columns, curve_rows(strong))),
        f"Step in ms by workers, weak scaling: {worker_tokens:,.0f} tokens a step of each.",
        "\n".join(markdown(columns, curve_rows(weak))),
    ]
    result: dict[str, Any] = {"command": command, "versions": versions, "plan": [as_dict(r) for r in rows]}
    for kind, curves in (("strong", strong), ("weak", weak)):
        result[kind] = {name: [as_dict(row) for row in curve] for name, curve in curves.items()}
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "scaling.md").write_text("\n\n".join(paragraphs) + "\n", encoding="utf-8", errors="replace")
    (folder / "scaling.json").write_text(_json.dumps(result, indent=1) + "\n")
    _plot_scaling(strong, weak, all_tokens, worker_tokens, title).savefig(folder / "scaling.png", dpi=110)


def _plot_scaling(
    strong: Mapping[str, Sequence[Prediction]],
    weak: Mapping[str, Sequence[Prediction]],
    tokens_per_step: int,
    worker_tokens: float,
    title: str,
) -> Figure:
    """Plots each method's strong scaling (fixed global batch) and weak scaling (fixed batch per worker)."""
    figure = Figure(figsize=(12, 5.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    first_curve = next(iter(strong.values()))
    counts = [row.workers for row in first_curve]
    ideal = [tokens_per_step / (row.compute_secs + row.update_secs) for row in first_curve]
    left.plot(counts, ideal, color="0.6", ls=":", label="without communication")
    for number, (name, rows) in enumerate(strong.items()):
        style = {"color": f"C{number}", "marker": "o", "ms": 3}
        tokens_per_sec = [tokens_per_step / row.step_secs for row in rows]
        left.plot([row.workers for row in rows], tokens_per_sec, label=name, **style)
        efficiency = [(row.compute_secs + row.update_secs) / row.step_secs for row in weak[name]]
        right.plot([row.workers for row in weak[name]], efficiency, **style)
    left.set(xscale="log", yscale="log", xlabel="workers", ylabel="tokens/s, all workers")
    left.set_title(f"strong scaling: {tokens_per_step:,} tokens a step of all")
    left.yaxis.set_major_formatter(EngFormatter())
    right.set(xscale="log", xlabel="workers", ylabel="time not spent communicating", ylim=(0, 1.03))
    right.set_title(f"weak scaling: {worker_tokens:,.0f} tokens a worker and step")
    right.yaxis.set_major_formatter(PercentFormatter(1.0))
    for axes in (left, right):
        axes.grid(alpha=0.3)
        axes.xaxis.set_major_locator(FixedLocator(counts))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    figure.suptitle(title)
    figure.legend(loc="outside lower center", ncols=4)
    return figure
