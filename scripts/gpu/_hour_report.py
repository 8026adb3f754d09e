"""The table and the picture of scripts/gpu/hour.py."""

import statistics
from typing import Any

from matplotlib.figure import Figure

from scape_gasloc.report.progress import amount, quantity
from scripts.gpu._hour_plan import METHODS
from scripts.gpu._report import table

Run = dict[str, Any]
_COLUMNS = (
    "method",
    "rate",
    "rates tried",
    "seeds",
    "validation loss",
    "to adamw",
    "sent",
    "simulated time",
    "tokens/s",
)


def _tables(result: dict[str, Any]) -> dict[str, dict[str, list[Run]]]:
    """Title -> method -> its finished runs."""
    tables: dict[str, dict[str, list[Run]]] = {}
    for run in result["runs"].values():
        if run.get("loss") is not None:
            title = f"{run['parameters'] / 1e6:.3g} M parameters, {run['steps']} steps"
            tables.setdefault(title, {}).setdefault(run["method"], []).append(run)
    return tables


def _best(runs: list[Run]) -> dict[int, Run]:
    """Seed -> run, at the learning rate that is best for the first seed."""
    rate = min(runs, key=lambda run: (run["seed"], run["loss"]))["rate"]
    return {run["seed"]: run for run in runs if run["rate"] == rate}


def _mean_and_range(values: list[float], form: str) -> str:
    spread = f" ({min(values):{form}} .. {max(values):{form}})" if len(values) > 1 else ""
    return f"{statistics.fmean(values):{form}}{spread}" if values else ""


def text(result: dict[str, Any]) -> str:
    """A table for each size and length of run, with each method at its best learning rate, and the runs that failed."""
    parts = []
    for title, methods in _tables(result).items():
        base, lines = _best(methods["adamw"]) if "adamw" in methods else {}, []
        for method, runs in methods.items():
            best = _best(runs)
            first = best[min(best)]
            gaps = [best[seed]["loss"] - base[seed]["loss"] for seed in best if seed in base]
            lines.append([
                method, f"{first['rate']:g}", len({run["rate"] for run in runs}), len(best),
                _mean_and_range([run["loss"] for run in best.values()], ".3f"),
                "" if method == "adamw" else _mean_and_range(gaps, "+.3f"),
                amount(first["bytes_sent"]), f"{first['simulated_secs']:,.1f} s", quantity(first["tokens_per_sec"]),
            ])  # fmt: skip
        parts.append(
            table(f"{title}; nats per byte, links of {result['task']['bandwidth']}", _COLUMNS, lines)
        )
    failed = [f"{name}: {run['error']}" for name, run in result["runs"].items() if "error" in run]
    return "\n".join([*parts, *failed])


def picture(result: dict[str, Any]) -> Figure | None:
    """Validation loss over steps and over simulated time, a row for each table; None before the first run has ended."""
    tables, task = _tables(result), result["task"]
    if not tables:
        return None
    figure = Figure(figsize=(11, 0.4 + 3.6 * len(tables)), layout="constrained")
    figure.suptitle(f"8 workers on one {task['device']}")
    rows = figure.subplots(len(tables), 2, squeeze=False, sharey="row")
    for (by_step, by_time), (title, methods) in zip(rows, tables.items(), strict=True):
        for method, runs in methods.items():
            curve, color = next(iter(_best(runs).values()))["curve"], f"C{list(METHODS).index(method)}"
            by_step.plot(curve["step"], curve["loss"], color=color, label=method)
            by_time.plot(curve["simulated_secs"], curve["loss"], color=color)
        by_step.set(title=title, xlabel="step", ylabel="validation loss, nats per byte")
        by_time.set(title=f"over links of {task['bandwidth']}", xlabel="simulated seconds", xscale="log")
        by_step.legend()
        for axes in (by_step, by_time):
            axes.grid(alpha=0.3)
    return figure
