"""Measures what SCAPE saves by gathering its masks during the compute, instead of after the gradients.

    python scripts/bench/overlap.py --out runs/overlap
    python scripts/bench/overlap.py --mbit 50 --repeats 3 --out runs/overlap

Starts 4 processes on this machine behind links of a known speed and runs both programs in turns. Writes overlap.json and
overlap.png with step times, and with the times when the first worker computed and communicated, from XLA's trace of a step.
For GPUs, tests/gpu_compile/test_scape.py reads the same from the scheduled program.
"""

import dataclasses
import pathlib
import statistics
from typing import Any

from matplotlib.figure import Figure

from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.launch.workers import stopped_by_hand
from scape_gasloc.report._terminal import console_on
from scripts.bench._lib import common as bench
from scripts.bench._links.comm_worker import Task

METHODS = {"scape_d0.1_bitmap": "at the start of the step", "scape_d0.1_late": "behind the gradients"}
_MESSAGES = ("all-gather", "all_gather", "all-reduce", "psum")
_AROUND = ("while", "call", "conditional")  # contain other operations


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Task):
    """SCAPE with early and with late masks."""

    out: pathlib.Path
    """Folder for overlap.json and overlap.png."""
    mbit: float = 20.0
    """Rate in Mbit/s at which a worker can send and receive."""
    workers: int = 4
    """Number of processes."""
    repeats: int = 10
    """Number of turns, each with a few steps."""


def kind(operation: str) -> str | None:
    """Whether an HLO operation belongs to mask, payload or compute; None if it only contains others."""
    if operation.startswith(_MESSAGES):
        return "mask" if "gather" in operation else "payload"
    return None if operation.startswith(_AROUND) else "compute"


def joined(spans: list[tuple[float, float]], gap_secs: float = 1e-3) -> list[tuple[float, float]]:
    """Sorts spans, and joins those that are closer than the gap."""
    merged: list[tuple[float, float]] = []
    for start, end in sorted(spans):
        if merged and start - merged[-1][1] <= gap_secs:
            merged[-1] = (merged[-1][0], max(merged[-1][1], end))
        else:
            merged.append((start, end))
    return merged


def beside_secs(spans: list[tuple[float, float]], others: list[tuple[float, float]]) -> float:
    """Total time in which a span of both lists is active; the spans of one list must not overlap."""
    return sum(max(0.0, min(b, d) - max(a, c)) for a, b in spans for c, d in others)


def picture(traces: dict[str, dict[str, list[tuple[float, float]]]], mbit: float) -> Figure:
    """Draws the spans of compute, masks and payload in a step of each program."""
    drawing = Figure(figsize=(11, 3.6), layout="constrained")
    colors = {"compute": "C0", "mask": "C1", "payload": "C3"}
    panels = drawing.subplots(len(traces), 1, sharex=True)
    for axes, (method, spans) in zip(panels, traces.items(), strict=True):
        for row, (name, color) in enumerate(colors.items()):
            bars = [(a * 1e3, (b - a) * 1e3) for a, b in spans.get(name, [])]
            axes.broken_barh(bars, (row - 0.4, 0.8), color=color)
        axes.set(yticks=range(len(colors)), yticklabels=list(colors))
        axes.invert_yaxis()
        axes.set_title(f"masks gathered {METHODS[method]}", fontsize=9, loc="left")
        axes.grid(axis="x", alpha=0.3)
    axes.set_xlabel(f"ms of a step of the first worker, {mbit:g} Mbit/s")
    return drawing


def main(settings: Settings) -> dict[str, Any]:
    settings.out.mkdir(parents=True, exist_ok=True)
    prepare_stdlib()
    console = console_on()
    secs: dict[str, list[float]] = {method: [] for method in METHODS}
    traces: dict[str, dict[str, list[tuple[float, float]]]] = {}
    with bench.start(settings.workers, "bench._links.comm_worker", settings, Task, console) as workers:
        for method in METHODS:
            workers.ask(prepare=method, keep=True)
        workers.cluster.set_bandwidth(settings.mbit * 1e6)
        for turn in range(settings.repeats):
            for method in METHODS if turn % 2 else reversed(METHODS):
                workers.ask(take=method)
                workers.ask(whole=1)
                secs[method].append(workers.ask(whole=3)[0]["secs"])
                if method not in traces:
                    spans: dict[str, list[tuple[float, float]]] = {}
                    for operation, _, start, end in workers.ask(trace=True)[0]["events"]:
                        if name := kind(operation):
                            spans.setdefault(name, []).append((start, end))
                    traces[method] = {name: joined(parts) for name, parts in spans.items()}
        jax_version = workers.ready[0]["jax"]
    early, late = (statistics.median(times) for times in secs.values())
    result = {
        **bench.provenance("bench/overlap"),
        "jax": jax_version,
        "mbit": settings.mbit,
        "secs": secs,
        "saved_secs": late - early,
        "mask_secs": {m: sum(b - a for a, b in t.get("mask", [])) for m, t in traces.items()},
        "mask_beside_compute_secs": {
            m: beside_secs(t.get("mask", []), t.get("compute", [])) for m, t in traces.items()
        },
        "traces": traces,
    }
    bench.save(settings.out / "overlap.json", result, indent=1)
    picture(traces, settings.mbit).savefig(settings.out / "overlap.png", dpi=110)
    for method, when in METHODS.items():
        gather, beside = (result[name][method] * 1e3 for name in ("mask_secs", "mask_beside_compute_secs"))
        console.print(
            f"masks gathered {when}: {statistics.median(secs[method]) * 1e3:.0f} ms a step; their gather takes "
            f"{gather:.0f} ms, {beside:.0f} of them beside compute"
        )
    console.print(f"the early gather saves {(late - early) * 1e3:.0f} ms of {late * 1e3:.0f}")
    return result


if __name__ == "__main__":
    with stopped_by_hand():
        _cli.run(main, Settings, __doc__)
