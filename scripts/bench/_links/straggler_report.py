"""Table and pictures of straggler.py."""

from typing import Any

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._lib.common import commands

BASE = "diloco"
SHOWN_ROUNDS = 8  # in the timeline


def line(run: dict[str, Any]) -> str:
    """Describes one run."""
    return (
        f"{run['method']}, slow link {run['share']:g} of the others: {len(run['rounds'][0])} rounds in {run['secs']:.0f} s, "
        f"loss {run['curve'][-1][1]:.4f}, idle {', '.join(f'{x:.0%}' for x in run['idle'])}"
    )


def reached(run: dict[str, Any], loss: float) -> float | None:
    """Seconds until the run first reached this loss; None if it never did."""
    return next((secs for secs, value in run["curve"] if value <= loss), None)


def to_base(run: dict[str, Any], runs: list[dict[str, Any]]) -> tuple[float | None, float | None]:
    """Seconds until the run reached the last loss of DiLoCo with the same slow link, also relative to DiLoCo's time."""
    base = next((r for r in runs if (r["method"], r["share"]) == (BASE, run["share"])), None)
    secs = reached(run, base["curve"][-1][1]) if base else None
    return secs, None if base is None or secs is None else secs / base["secs"]


def fast_idle(run: dict[str, Any]) -> float:
    """The share of time without local steps, as a mean over all workers but the last one, which has the slow link."""
    return float(np.mean(run["idle"][:-1]))


def markdown(result: dict[str, Any]) -> str:
    """Shows the results as Markdown."""
    settings, runs = result["settings"], result["runs"]
    workers = len(runs[0]["idle"]) if runs else 0
    lines = [
        f"{result['parameters']:,} parameters, {workers} workers on {result['cores']} cores, links of {settings['mbit']:g} "
        f"Mbit/s, that of worker {workers - 1} a share of it; up to {settings['local_steps']} local steps a round. Idle is "
        f"all time that is not local steps. {result['date']}, Linux {result['kernel']}, Python {result['python']}, JAX "
        f"{result['jax']}.\n",
        commands(runs),
        "| share | method | rounds | s | s a round | loss | s to DiLoCo's loss | of its time | idle, fast | idle, slow "
        "| steps, fast | steps, slow | KB a round |",
        "|---|---|---|---|---|---|---|---|---|---|---|---|---|",
    ]
    for run in runs:
        (secs, part), fast = to_base(run, runs), fast_idle(run)
        steps = float(np.mean(run["mean_steps"][:-1]))
        rounds = len(run["rounds"][0])
        at, of_base = "" if secs is None else f"{secs:.0f}", "" if part is None else f"{part:.2f}"
        lines.append(
            f"| {run['share']:g} | {run['method']} | {rounds} | {run['secs']:.0f} | {run['secs'] / rounds:.2f} "
            f"| {run['curve'][-1][1]:.4f} | {at} | {of_base} "
            f"| {fast:.0%} | {run['idle'][-1]:.0%} | {steps:.1f} | {run['mean_steps'][-1]:.1f} "
            f"| {run['bytes_per_round'] / 1e3:,.0f} |"
        )
    return "\n".join(lines) + "\n"


def picture(result: dict[str, Any]) -> Figure:
    """Draws the loss over time for each share, and below it when each worker computed and waited with each method."""
    runs = result["runs"]
    shares = sorted({r["share"] for r in runs})
    methods = list(dict.fromkeys(r["method"] for r in runs))
    height = 4.0 + 1.1 * len(methods)
    drawing = Figure(figsize=(7.0 * len(shares), height), layout="constrained")
    heights = [4.0] + [1.0] * len(methods)
    axes = drawing.subplots(len(heights), len(shares), squeeze=False, gridspec_kw={"height_ratios": heights})
    for column, share in enumerate(shares):
        curves = axes[0][column]
        for run in (r for r in runs if r["share"] == share):
            number = methods.index(run["method"])
            secs, loss = np.array(run["curve"]).T
            curves.plot(secs, loss, color=f"C{number}", label=run["method"])
            _timeline(axes[1 + number][column], run)
        curves.set(title=f"slow link: {share:g} of the others", xlabel="s", ylabel="nats per byte")
        curves.grid(alpha=0.3)
        curves.legend(fontsize=8)
    return drawing


def _timeline(axes: Any, run: dict[str, Any]) -> None:
    """Draws some rounds from the middle of a run, with a row for each worker."""
    middle = len(run["rounds"][0]) // 2
    begin = min(rows[middle][0] for rows in run["rounds"])
    end = max(rows[min(middle + SHOWN_ROUNDS, len(rows)) - 1][2] for rows in run["rounds"])
    for worker, rows in enumerate(run["rounds"]):
        shown = [row for row in rows if begin <= row[0] < end]
        axes.broken_barh([(a - begin, b - a) for a, b, _, _ in shown], (worker - 0.4, 0.8), color="C0")
        axes.broken_barh(
            [(b - begin, c - b) for _, b, c, _ in shown], (worker - 0.4, 0.8), color="C3", alpha=0.5
        )
    axes.set(xlim=(0, end - begin), yticks=range(len(run["rounds"])))
    axes.invert_yaxis()
    axes.set_title(f"{run['method']}: local steps (blue), exchange and waiting (red)", fontsize=8, loc="left")
    axes.tick_params(labelsize=7)
