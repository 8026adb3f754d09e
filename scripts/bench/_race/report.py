"""The table and the picture of race.py."""

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from matplotlib.figure import Figure

from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._race.contestants import CONTESTANTS, DENSE, Run


def steps_to_loss(study: Study[Run], run: Run, dense: Run) -> float:
    """Estimates the steps in which `run` would end at the dense loss.

    The loss is taken as linear in the logarithm of the steps, with the slope between the dense run and one half as long.
    """
    slope = (study.loss(replace(dense, steps=dense.steps // 2)) - study.loss(dense)) / math.log(2)
    return run.steps * math.exp((study.loss(run) - study.loss(dense)) / slope)


def secs_to_loss(study: Study[Run], timings: Study[Run], run: Run, dense: Run, mbit: float) -> float:
    """Estimates the time of those steps. What a warm-up sends beyond the timed steps counts at the link's rate."""
    step = timings.result(replace(run, mbit=mbit))
    warmup_bytes = max(0, study.result(run)["bytes"] - run.steps * step["bytes"])
    return steps_to_loss(study, run, dense) * step["step_secs"] + 8e-6 * warmup_bytes / mbit


def table(
    runs: Mapping[str, Run], study: Study[Run], timings: Study[Run], speeds: Sequence[float]
) -> Iterator[Row]:
    """Yields each contestant's rate, bytes and loss, and its minutes to the dense loss on each link."""
    dense = runs[DENSE]
    for name, run in runs.items():
        row = {
            "method": name,
            "learning rate": f"{run.rate:g}",
            "bytes": byte_share(study.result(run)["bytes"], study.result(dense)["bytes"]),
            "loss": study.cell(run, None if run == dense else dense),
        }
        for mbit in speeds:
            row[column := f"minutes at {mbit:,g} Mbit/s"] = ""
            with contextlib.suppress(Missing):
                row[column] = f"{secs_to_loss(study, timings, run, dense, mbit) / 60:,.0f}"
        yield row


def picture(runs: Mapping[str, Run], study: Study[Run]) -> Figure:
    """Plots each run's validation loss against the bytes that it has sent so far."""
    figure = Figure(figsize=(9, 4.2), layout="constrained")
    axes, goal = figure.subplots(), study.loss(runs[DENSE])
    methods = [name for name, x in CONTESTANTS.items() if not x.rate_of or x.in_torch]
    for name, run in runs.items():
        sent, losses = zip(*study.result(run)["curve"], strict=True)
        colour = f"C{methods.index(name if name in methods else CONTESTANTS[name].rate_of)}"
        axes.semilogx(sent, losses, "-o", color=colour, markevery=[-1], label=name.replace("`", ""))
    axes.axhline(goal, color="grey", linewidth=0.8)
    axes.set(xlabel="bytes that a worker has sent", ylabel="validation loss, nats per token")
    figure.legend(loc="outside right center", frameon=False)
    return figure
