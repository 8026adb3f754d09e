"""The table and the picture of race.py."""

import contextlib
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._race.contestants import CONTESTANTS, DENSE, RATES, Run

Field = Mapping[str, Sequence[Run]]  # each contestant's runs, from the lowest loss on


def stored_runs(study: Study[Run], size: float, steps: int) -> Field:
    """Returns the runs that the journal has of this size and length."""
    field: dict[str, list[Run]] = {}
    for name, rate in itertools.product(CONTESTANTS, RATES):
        with contextlib.suppress(Missing):
            study.result(run := Run(name, size, steps, rate))
            field.setdefault(name, []).append(run)
    return {name: sorted(runs, key=study.loss) for name, runs in field.items()}


def half_of(run: Run) -> Run:
    return replace(run, steps=run.steps // 2)


def steps_to_loss(study: Study[Run], run: Run, dense: Run) -> float:
    """Estimates the steps in which `run` would end at the dense loss.

    The loss is taken as linear in the logarithm of the steps, with the slope between the dense run and one half as long.
    """
    slope = (study.loss(half_of(dense)) - study.loss(dense)) / math.log(2)
    return run.steps * math.exp((study.loss(run) - study.loss(dense)) / slope)


def secs_to_loss(study: Study[Run], timings: Study[Run], run: Run, dense: Run, mbit: float) -> float:
    """Estimates the time of those steps. What a warm-up sends beyond the timed steps counts at the link's rate."""
    # A step's time does not depend on the rate.
    step = timings.result(replace(run, mbit=mbit, rate=RATES[0]))
    warmup_bytes = max(0, study.result(run)["bytes"] - run.steps * step["bytes"])
    return steps_to_loss(study, run, dense) * step["step_secs"] + 8e-6 * warmup_bytes / mbit


def _rates_cell(runs: Sequence[Run]) -> str:
    """Lists the rates that were tried, with the best of several in bold."""
    best = runs[0].rate if len(runs) > 1 else None
    return ", ".join(f"**{x:g}**" if x == best else f"{x:g}" for x in sorted(run.rate for run in runs))


def table(field: Field, study: Study[Run], timings: Study[Run], speeds: Sequence[float]) -> Iterator[Row]:
    """Yields each contestant's bytes and loss at its best rate, and its minutes to the dense loss on each link."""
    dense = field[DENSE][0]
    for name, (run, *others) in field.items():
        row = {
            "method": name,
            "learning rate": _rates_cell([run, *others]),
            "bytes": byte_share(study.result(run)["bytes"], study.result(dense)["bytes"]),
            "loss": study.cell(run, None if run == dense else dense),
        }
        for mbit in speeds:
            row[column := f"minutes at {mbit:,g} Mbit/s"] = ""
            with contextlib.suppress(Missing):
                row[column] = f"{secs_to_loss(study, timings, run, dense, mbit) / 60:,.0f}"
        yield row


def picture(field: Field, study: Study[Run]) -> Figure:
    """Plots each contestant's validation loss against the bytes that it has sent so far."""
    figure = Figure(figsize=(9, 4), layout="constrained")
    axes, goal = figure.subplots(), study.loss(field[DENSE][0])
    methods = list(dict.fromkeys(name.split(",")[0] for name in field))
    for name, (run, *_) in field.items():
        sent, losses = zip(*study.result(run)["curve"], strict=True)
        method, *changes = name.split(",")
        style = {"color": f"C{methods.index(method)}", "linestyle": ("-", "--", ":")[len(changes)]}
        axes.semilogx(sent, losses, marker="o", markevery=[-1], label=name.replace("`", ""), **style)
    axes.axhline(goal, color="grey", linewidth=0.8)
    axes.set(xlabel="bytes that a worker has sent", ylabel="validation loss, nats per token")
    axes.set_ylim(top=goal + 0.6)
    axes.xaxis.set_major_formatter(EngFormatter("B"))
    figure.legend(loc="outside right center", frameon=False)
    return figure
