"""The tables and the plot of SCAPE's long runs."""

import pathlib
from collections.abc import Iterator, Mapping

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._lib.study import Row, finished, write_table
from scripts.bench._papers.long_run import LongRun

Runs = Mapping[str, Row]  # by name
_DENSE = "dense AdamS"
_TITLES = {"published": "SCAPE", "unclipped": "SCAPE without clipping", "compensated": "SCAPE, compensated"}


def _name(run: LongRun) -> str:
    return _DENSE if run.density == 1 else f"{_TITLES[run.variant]}, d = {run.density:g}"


def losses(runs: Runs) -> Iterator[Row]:
    """Yields the dense run's losses, and the others' minus those."""
    dense = runs[_DENSE]
    for name, run in runs.items():
        row = {"run": name, "bytes": "1" if run is dense else f"1/{dense['bytes'] / run['bytes']:.1f}"}
        for column, key in {"training loss": "training_loss", "validation loss": "loss"}.items():
            row[column] = f"{run[key]:.3f}" if run is dense else f"{run[key] - dense[key]:+.3f}"
        yield row


def resources(runs: Runs) -> Iterator[Row]:
    """Yields the step time of each segment between two resumes, and its memory in its first and last third."""
    for name, run in runs.items():
        for segment in run["segments"]:
            yield {
                "run": name,
                "steps": "{:,} to {:,}".format(*segment["steps"]),
                "step (ms)": f"{segment['step_ms']:.0f}",
                "memory (MB)": "{0:,} to {2:,}".format(*segment["memory_mb"]),
            }


def picture(runs: Runs) -> Figure:
    """Plots the gap to the dense run's validation loss against the step."""
    figure, dense = Figure(figsize=(8, 3.2), layout="constrained"), dict(runs[_DENSE]["curve"])
    axes = figure.subplots()
    for name in (x for x in runs if x != _DENSE):
        gaps = [(step, loss - dense[step]) for step, loss in runs[name]["curve"] if step in dense]
        axes.plot(*np.transpose(gaps), label=name)
    axes.axhline(0, color="grey", linewidth=0.8)
    axes.set(xlabel="step", ylabel="loss minus dense AdamS's (nats)", xlim=0)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.legend(frameon=False)
    return figure


def write(journal: pathlib.Path) -> None:
    """Writes the tables and the plot beside the journal, once it has a comparison."""
    done = finished(journal, LongRun)
    order = sorted(done, key=lambda x: (list(_TITLES).index(x.variant), -x.density))
    runs = {_name(x): done[x] for x in order}
    if _DENSE not in runs or len(runs) < 2:
        print("The tables need the dense run and a sparse one. Repeat the command without --densities.")
        return
    write_table(journal.parent, "long_runs", list(losses(runs)))
    write_table(journal.parent, "resumes", list(resources(runs)))
    picture(runs).savefig(journal.with_name("gap.png"), dpi=110)
