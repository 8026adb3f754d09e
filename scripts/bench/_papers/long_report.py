"""The tables and the plot of SCAPE's long runs."""

import pathlib
from collections.abc import Iterator, Mapping

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._lib.study import Row, finished, write_table
from scripts.bench._papers.long_run import LongRun

Runs = Mapping[float, Row]  # by density


def _name(density: float) -> str:
    return "dense AdamS" if density == 1 else f"SCAPE, d = {density:g}"


def losses(runs: Runs) -> Iterator[Row]:
    """Yields the dense run's losses, and the others' minus those."""
    for density, run in runs.items():
        row = {
            "run": _name(density),
            "bytes": "1" if density == 1 else f"1/{runs[1]['bytes'] / run['bytes']:.1f}",
        }
        for column, key in {"training loss": "training_loss", "validation loss": "loss"}.items():
            row[column] = f"{run[key]:.3f}" if density == 1 else f"{run[key] - runs[1][key]:+.3f}"
        yield row


def resources(runs: Runs) -> Iterator[Row]:
    """Yields the step time of each segment between two resumes, and its memory in its first and last third."""
    for density, run in runs.items():
        for segment in run["segments"]:
            yield {
                "run": _name(density),
                "steps": "{:,} to {:,}".format(*segment["steps"]),
                "step (ms)": f"{segment['step_ms']:.0f}",
                "memory (MB)": "{0:,} to {2:,}".format(*segment["memory_mb"]),
            }


def picture(runs: Runs) -> Figure:
    """Plots the gap to the dense run's validation loss against the step."""
    figure, dense = Figure(figsize=(8, 3.2), layout="constrained"), dict(runs[1]["curve"])
    axes = figure.subplots()
    for density in (x for x in runs if x < 1):
        gaps = [(step, loss - dense[step]) for step, loss in runs[density]["curve"] if step in dense]
        axes.plot(*np.transpose(gaps), label=_name(density))
    axes.axhline(0, color="grey", linewidth=0.8)
    axes.set(xlabel="step", ylabel="loss minus dense AdamS's (nats)", xlim=0)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.legend(frameon=False)
    return figure


def write(journal: pathlib.Path) -> None:
    """Writes the tables and the plot beside the journal, once it has a comparison."""
    runs = dict(sorted(((x.density, run) for x, run in finished(journal, LongRun).items()), reverse=True))
    if 1 not in runs or len(runs) < 2:
        print("The tables need the dense run and a sparse one. Repeat the command without --densities.")
        return
    write_table(journal.parent, "long_runs", list(losses(runs)))
    write_table(journal.parent, "resumes", list(resources(runs)))
    picture(runs).savefig(journal.with_name("gap.png"), dpi=110)
