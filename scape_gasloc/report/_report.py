"""Writes report.html of a run: settings, summary and plots in one file that opens without a network."""

import dataclasses
import html
import io
import itertools
import json
import math
import os
import textwrap
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from scape_gasloc import _json
from scape_gasloc._files import ABOUT, Place, place
from scape_gasloc._units import SHARE, communication_share
from scape_gasloc.migrations import migrate_summary
from scape_gasloc.report import metrics
from scape_gasloc.report._panels import LISTINGS, PANELS, Listing, Panel
from scape_gasloc.report.progress import amount, describe_skips, duration, quantity, spread
from scape_jax.methods import METHODS

if TYPE_CHECKING:  # the import takes a third of a second, which a run's first step need not wait for
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure
    from matplotlib.ticker import Formatter

CONFIG_FILE, SUMMARY_FILE, REPORT_FILE = "config.json", "summary.json", "report.html"

_ZOOM_FROM = 0.6  # the share of the steps that a zoomed panel leaves out
_GAP = 0.01  # of the loss, which its grid shows

_STYLE = """
body { font: 15px/1.45 system-ui, sans-serif; max-width: 1100px; margin: 2em auto; padding: 0 1em; color: #222
} table { border-collapse: collapse; margin: 1em 0 } td, th { padding: .2em .9em .2em 0; text-align: left;
vertical-align: top } td.number { text-align: right; font-variant-numeric: tabular-nums } pre { background:
#f6f6f6; padding: 1em; overflow-x: auto; columns: 2; font-size: 12px } svg { width: 100%; height: auto }
"""


@dataclasses.dataclass(frozen=True)
class RunResults:
    """Holds the config, metrics and summary from a run's folder."""

    folder: Place
    config: dict[str, Any]
    records: list[dict[str, Any]]
    summary: dict[str, Any]

    @property
    def label(self) -> str:
        """Returns the folder's name, followed by the optimizer and its density or bits unless the name has them."""
        name = self.folder.name
        return name if self._method in name else f"{name} ({self._method})"

    def _tokens_at(self, steps: Sequence[int]) -> np.ndarray:
        """Returns the tokens trained after these steps. A log without counts is taken to have had one batch all along."""
        logged_steps, tokens = metrics.series(self.records, "tokens")
        if tokens:
            return np.interp(steps, [0, *logged_steps], [0, *tokens])
        data = self.config.get("data", {})
        return np.multiply(steps, data.get("global_batch", 0) * data.get("length", 0))

    @property
    def _latest(self) -> dict[str, Any]:
        """Returns the last logged value of each metric."""
        return {key: x for record in self.records for key, x in record.items()}

    @property
    def _method(self) -> str:
        return f"{self._outer} around {self._inner}" if self._outer else self._inner

    @property
    def _inner(self) -> str:
        """The inner optimizer's name, with its bits or density."""
        optimizer = self.config["optimizer"]
        method = METHODS.get(optimizer["name"])
        # An old run may have a method that is gone.
        shows_density = method is None or method.takes("density")
        density = f" at density {optimizer['density']:g}" if shows_density else ""
        bits = optimizer.get("bits")
        return optimizer["name"] + (f" with {bits}-bit gradients" if bits else density)

    @property
    def _outer(self) -> str | None:
        name = self.config.get("outer", {}).get("name", "none")
        return None if name == "none" else name


def read_run(
    folder: str | Place, read_records: Callable[[Place], list[dict[str, Any]]] = metrics.read
) -> RunResults:
    """Reads a run's folder. The summary of an unfinished run is empty."""
    folder = place(folder)
    config = folder / CONFIG_FILE
    if not config.is_file():
        raise ValueError(
            f"there is no run in {folder}: it has no {CONFIG_FILE}. Name the folder that the run printed at its start."
        )
    records, summary_file = read_records(folder), folder / SUMMARY_FILE
    summary = _json.loads(summary_file.read_bytes()) if summary_file.is_file() else {}
    summary = migrate_summary(summary, records[-1]["step"] if records else 0)
    return RunResults(folder, json.loads(config.read_bytes()), records, summary)


def write_report(folder: str | Path) -> Path:
    """Writes FOLDER/report.html and returns its path."""
    folder = Path(folder)
    run = read_run(folder, metrics._sample_records)  # a plot cannot show more points
    settings = {key: value for key, value in run.config.items() if key != ABOUT}
    made_by = run.config.get(ABOUT, {})
    # The tests start hundreds of small runs, of which drawing would take a third.
    figure = "" if os.environ.get("_SCAPE_NO_FIGURE") else _plots(run)
    listings = "".join(_listing_table(run, listing) for listing in LISTINGS)
    body = (
        f"<p>{_headline(run)}</p>{figure}"
        f"<h2>Summary</h2>{_html_table(summary_rows(run.summary))}{listings}{_changes_table(run)}"
        f"<h2>Made by</h2>{_html_table([(key, _format_value(value)) for key, value in made_by.items()])}"
        f"<h2>Settings</h2><pre>{html.escape(_json.dumps(settings, indent=1, ensure_ascii=False))}</pre>"
    )
    path = folder / REPORT_FILE
    write_page(path, html_page(run.label, _STYLE, body))
    return path


def _headline(run: RunResults) -> str:
    """Says in one line where the run stands."""
    latest = run._latest
    texts = {
        "validation_loss": lambda x: f"<b>validation loss {x:.4f}</b>",
        "loss_mean": lambda x: f"training loss {x:.4f}",
        "step": lambda x: f"step {x:,} of {int(run.config['run']['steps']):,}",
        "tokens": lambda x: f"{quantity(x)} tokens",
        "epochs": lambda x: f"{x:.3g} epochs",
        "tokens_per_sec": lambda x: f"{quantity(x)} tokens/s",
    }
    return ", ".join(text(latest[key]) for key, text in texts.items() if key in latest)


def _plots(run: RunResults) -> str:
    """Returns the plots, or why there are none. The run's results do not depend on them, so no error may end it."""
    try:
        return svg(run_figure(run))
    except Exception as error:
        return f"<p>The plots could not be drawn: {html.escape(repr(error))}</p>"


def _listing_table(run: RunResults, listing: Listing) -> str:
    """Renders the last record of every name as HTML, or returns "" if the run has none."""
    seen = {x["name"]: (record["step"], x) for record in run.records for x in record.get(listing.key, ())}
    rows = [(*listing.cells(entry), str(step)) for step, entry in seen.values()]
    return f"<h2>{listing.title}</h2>{html_grid((*listing.headings, 'seen at step'), rows)}" if seen else ""


def html_grid(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Renders a table with a row of headings."""
    lines = ["".join(f"<th>{html.escape(heading)}</th>" for heading in headings)]
    lines += ["".join(f"<td>{html.escape(cell)}</td>" for cell in row) for row in rows]
    return f"<table>{''.join(f'<tr>{line}</tr>' for line in lines)}</table>"


def _changes_table(run: RunResults) -> str:
    """Renders the settings that resumes have changed as HTML, or returns "" if there are none."""
    rows = [(f"from step {x['step']}", change) for x in run.records for change in x.get("changes", ())]
    return f"<h2>Changes, dashed in the plots</h2>{_html_table(rows)}" if rows else ""


def _format_value(value: Any) -> str:
    return ", ".join(f"{k} {v}" for k, v in value.items()) if isinstance(value, dict) else str(value)


def html_page(title: str, style: str, body: str) -> str:
    """Returns a complete HTML page with its title as the heading."""
    title = html.escape(title)
    return (
        f"<!doctype html><html lang='en'><head><meta charset='utf-8'><title>{title}</title><style>{style}</style></head>"
        f"<body><h1>{title}</h1>{body}</body></html>\n"
    )


def write_page(path: Path, page: str) -> None:
    """Writes a page in the encoding that it names, whatever the system's is."""
    path.write_text(page, encoding="utf-8", errors="replace")  # a folder's name may not be valid text


def _format_training(summary: dict[str, Any]) -> tuple[str, str]:
    """Formats the training loss and the speed, which only the host that logged the last steps knows."""
    if summary["train_loss"] is None:
        return "not logged here", "not logged here"
    return f"{summary['train_loss']:.4f}", quantity(summary["tokens_per_sec"])


def summary_rows(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Formats a run's summary as (name, value) rows, with the results first."""
    if not summary:
        return [("state", "not finished: no summary yet")]
    sent, dense = summary["bytes_per_step"], summary["dense_bytes_per_step"]
    unit = "round" if "islands" in summary else "step"
    workers = f"{summary['workers']}"
    if summary.get("island_devices", 1) > 1:
        workers = f"{summary['islands']} islands of {summary['island_devices']}"
    skips = describe_skips(summary)
    before, after = summary.get("validation_loss_before"), summary["validation_loss"]
    train_loss, speed = _format_training(summary)
    rows = [("steps", f"{summary['steps']} ({', '.join(skips)})" if skips else f"{summary['steps']}")]
    if "tokens" in summary:
        rows.append(("tokens", f"{summary['tokens']:,}"))
    if "epochs" in summary:
        rows.append(("epochs", f"{summary['epochs']:.3g}"))
    rows.append(("training loss (nats per token)", train_loss))
    change = ""
    if before is not None:
        rows.append(("validation loss before the first step", f"{before:.4f}"))
        direction = " (better)" if after < before else " (WORSE)"
        change = " (the same)" if abs(after - before) < 5e-5 else direction  # in the four decimals shown
    rows.append(("validation loss (nats per token)", f"{after:.4f}{change}"))
    rows.append(("validation perplexity", f"{summary['perplexity']:.3f}"))
    if summary.get("bits_per_byte") is not None:
        rows.append(("validation bits per byte", f"{summary['bits_per_byte']:.4f}"))
    if "consensus_distance" in summary:
        rows += _rows_of_rounds(summary)
    if SHARE in summary:
        rows.append(("communication, share of the time", communication_share(summary)))
    if "simulated_secs" in summary:
        rows.append(("time over the simulated links", duration(summary["simulated_secs"])))
    rows += [
        ("tokens/s", speed),
        ("time", duration(summary["secs"])),
        ("parameters", f"{summary['parameters']:,}"),
        ("workers", workers),
        (f"bytes per worker and step (last {unit})", amount(sent)),
        ("dense all-reduce would send", amount(dense)),
        (f"times fewer (last {unit})", _format_ratio(dense, sent)),
        ("bytes per worker, whole run", amount(summary["bytes_sent_total"])),
        ("times fewer, whole run", _format_ratio(summary["dense_bytes_total"], summary["bytes_sent_total"])),
    ]
    return rows


def _rows_of_rounds(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Formats how the workers of a run in rounds differ: in their losses, parameters, steps and exchange times."""
    rows = []
    if "validation_loss_worker_min" in summary:
        lowest, highest = summary["validation_loss_worker_min"], summary["validation_loss_worker_max"]
        rows.append(("validation loss of single workers", f"{lowest:.4f} to {highest:.4f}"))
    rows.append(("consensus distance of the workers", f"{summary['consensus_distance']:.3g}"))
    steps = summary.get("local_steps")
    if steps and steps != summary.get("local_steps_set", steps):  # only if they are not as configured
        rows.append(("local steps of the last round", ", ".join(map(str, steps))))
    if "exchange_secs" in summary:
        rows.append(("seconds of the last exchange", spread(summary["exchange_secs"], ".3g")))
    return rows


def _format_ratio(dense: float, sent: float) -> str:
    return f"{dense / sent:.1f}" if sent else "nothing is sent by one worker"


def _html_table(rows: list[tuple[str, str]]) -> str:
    cells = (f"<tr><td>{html.escape(k)}</td><td class='number'>{html.escape(v)}</td></tr>" for k, v in rows)
    return f"<table>{''.join(cells)}</table>"


def run_figure(run: RunResults) -> Figure:
    """Plots each of PANELS whose metrics vary, with its caption."""
    from matplotlib.figure import Figure

    panels = [panel for panel in PANELS if _panel_applies(panel, run)]
    rows = max(1, (len(panels) + 1) // 2)
    figure = Figure(figsize=(11, 3.9 * rows), layout="constrained")
    for number, panel in enumerate(panels, 1):
        _draw_panel(figure.add_subplot(rows, 2, number), panel, run)
    return figure


def _draw_panel(axes: Axes, panel: Panel, run: RunResults) -> None:
    """Draws a panel's curves, or a heatmap if it has a value for each worker and these differ."""
    start = _ZOOM_FROM * run.records[-1]["step"] if panel.zooms else 0
    records = [record for record in run.records if record["step"] >= start]
    if panel.over == "step":
        for step in metrics.series(records, "changes")[0]:
            axes.axvline(step, color="grey", linestyle="--", linewidth=0.8)
    curves = [(label, *metrics.series(records, key, panel.over)) for key, label in _curves_of(panel, run)]
    caption = panel.meaning
    if panel.by_worker:
        label, steps, values_by_step = curves[0]
        if any(len(set(values)) > 1 for values in values_by_step):
            _draw_heatmap(axes, panel.unit, steps, values_by_step)
            curves, caption = [], f"One row for each worker. {caption}"
        else:  # The first worker stands for all.
            curves = [(label, steps, [values[0] for values in values_by_step])]
    if curves:
        _draw_curves(axes, panel, curves)
    unit = "step" if panel.over == "step" else "seconds"
    axes.set(title=panel.title, xlabel=f"{unit}\n" + textwrap.fill(caption, 68))
    axes.xaxis.label.set_fontsize("small")
    axes.grid(alpha=0.3)
    if panel.title.startswith("loss") and panel.over == "step":
        _add_token_axis(axes, run)


def _curves_of(panel: Panel, run: RunResults) -> list[tuple[str, str]]:
    """Returns the key and label of each curve of the panel that the run has logged.

    The last one is followed by its breakdown, if there is one, such as validation_loss/SOURCE for each source.
    """
    curves = [(key, label) for key, label in panel.curves if _has_metric(run, key)]
    parts = {key for record in run.records for key in record if key.startswith(f"{curves[-1][0]}/")}
    return curves + [(key, key.partition("/")[2]) for key in sorted(parts)]


def _draw_curves(axes: Axes, panel: Panel, curves: list[tuple[str, list[Any], list[Any]]]) -> None:
    """Plots curves, each given as (label, x values, y values), with a legend if there are several."""
    lines = []
    for _, steps, values in curves:
        lines += axes.plot(steps, values, marker="o" if len(steps) < 25 else None, markersize=3)
    finite = [x for _, _, values in curves for x in values if math.isfinite(x)]
    _format_y_axis(axes, panel, largest=max([0.0, *finite]))
    if len(curves) > 1:
        add_legend(axes, lines, [label for label, _, _ in curves], framealpha=0.6, fontsize="small")


def _add_token_axis(axes: Axes, run: RunResults) -> None:
    """Labels the steps with their tokens along the top."""
    first, last = axes.get_xlim()[0], run.records[-1]["step"]
    ticks = [step for step in axes.get_xticks() if first <= step <= last][::2]  # every second one
    axes.secondary_xaxis("top", xlabel="tokens").set_xticks(ticks, map(quantity, run._tokens_at(ticks)))


def grid_of_gaps(axes: Axes) -> None:
    """Draws a faint line at each 0.01 of the loss, where they are few enough to tell apart."""
    from matplotlib.ticker import MultipleLocator

    if np.ptp(axes.get_ylim()) <= 60 * _GAP:
        axes.yaxis.set_minor_locator(MultipleLocator(_GAP))
        axes.grid(which="minor", axis="y", alpha=0.2)


def add_legend(parent: Axes | Figure, lines: Sequence[Any], names: Sequence[str], **options: Any) -> None:
    """Adds a legend whose names stay text. Matplotlib would drop one that begins with _, and parse one with $."""
    legend = parent.legend(lines, [name.encode(errors="replace").decode() for name in names], **options)
    for text in legend.get_texts():
        text.set_parse_math(False)


def save_figure(figure: Figure, file: Any, **options: Any) -> None:
    """Saves a figure, without a warning for each character of a name that the font lacks."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from font")
        figure.savefig(file, **options)


def _panel_applies(panel: Panel, run: RunResults) -> bool:
    """Returns whether the run is of the panel's kind, and one of the panel's metrics varies."""
    is_excluded = panel.unless and _has_metric(run, panel.unless)
    if is_excluded or (panel.needs and not _has_metric(run, panel.needs)):
        return False
    # The values are compared as texts, since they may be lists or NaN.
    return any(len(set(map(str, metrics.series(run.records, key)[1]))) > 1 for key, _ in panel.curves)


def _has_metric(run: RunResults, key: str) -> bool:
    return any(key in record for record in run.records)


def _draw_heatmap(axes: Axes, label: str, steps: list[int], lists: list[list[float]]) -> None:
    """Draws a heatmap with a row for each worker. `lists` has the workers' values at each of `steps`, where its column
    ends.
    """
    from matplotlib.ticker import MaxNLocator

    first_width = steps[1] - steps[0] if len(steps) > 1 else 1
    edges = [steps[0] - first_width, *steps]
    rows = np.array(list(itertools.zip_longest(*lists, fillvalue=np.nan)))  # a resume may change the workers
    drawn = axes.pcolormesh(edges, np.arange(len(rows) + 1) - 0.5, rows, vmin=0, rasterized=len(steps) > 200)
    axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_ylabel("worker")
    axes.figure.colorbar(drawn, cax=axes.inset_axes((1.02, 0, 0.03, 1)), label=label)


def _format_y_axis(axes: Axes, panel: Panel, largest: float) -> None:
    """Sets the unit, limits with room above the largest value, and ticks that do not overlap."""
    from matplotlib.ticker import EngFormatter, StrMethodFormatter

    axes.set_ylabel(panel.unit)
    if panel.is_logarithmic and largest > 0:
        axes.set_yscale("log", nonpositive="mask")
        axes.set_ylim(top=4 * largest)  # room for the legend
        if panel.unit != "bytes":  # which span too many powers of ten
            log_ticks(axes.yaxis, StrMethodFormatter("{x:g}"))
    elif panel.title == "overlap of adjacent masks":
        axes.set_ylim(0, 1.05)
    elif panel.title.startswith("loss"):
        grid_of_gaps(axes)
    else:
        axes.set_ylim(0, 1.08 * largest if largest else 1)
    if panel.unit in ("bytes", "tokens per second"):
        axes.yaxis.set_major_formatter(EngFormatter(unit="B" if panel.unit == "bytes" else ""))


def log_ticks(axis: Axis, formatter: Formatter) -> None:
    """Labels only 1, 2 and 5 of each power of ten. On a narrow range every minor tick would get a label."""
    from matplotlib.ticker import LogLocator, NullFormatter

    axis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    axis.set_major_formatter(formatter)
    axis.set_minor_formatter(NullFormatter())


def svg(figure: Figure) -> str:
    """Renders a figure as an inline <svg> element."""
    file = io.StringIO()
    save_figure(figure, file, format="svg", metadata={"Date": None})
    text = file.getvalue()
    return text[text.index("<svg") :]  # HTML does not allow the XML prologue
