"""Races two workers with a core each at several link speeds, for the curves of docs/benchmarks/systems.md."""

import math
import pathlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from matplotlib.figure import Figure

from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row
from scripts.bench._race import plan
from scripts.bench._race.contestants import BASELINE, BFLOAT16, COMPRESS, CONTESTANTS, DOUBLED, OVERLAP, PEERS
from scripts.bench._race.plan import EVEN
from scripts.bench._race.report import KEY, secs_cell, variant
from scripts.bench._race.run import Track
from scripts.bench._race.task import Run
from scripts.bench._race.timings import Field, Timings

ROUND_TRIP_SECS = 0.001
_NO_LIMIT = 0.0
_GASLOC = "GASLoC, int4"
_TUNED_ROUNDS = "torchft's DiLoCo", "DiLoCo"
_CHOSEN_WITH = {OVERLAP: COMPRESS, DOUBLED: COMPRESS, _GASLOC: "GASLoC"}
# The tuning of all rounds starts from torchft's best settings among four workers, with half the rate for the wider model.
_INNER = {"rate": 0.016, "embedding_factor": 32.0, "b1": 0.5, "b2": 0.999, "weight_decay": 0.025}
_OUTER = {"outer_rate": 1.0, "outer_momentum": 0.7}


def field_of(study: Study[Run], base: Run, names: Sequence[str]) -> Field:
    """Tunes the contestants, and finds their shortest runs to the dense loss. Those that `names` lacks are left out."""
    base = replace(base, workers=2, embedding_factor=8.0, weight_decay=0.025)
    rules = {name: CONTESTANTS[name] for name in (BFLOAT16, COMPRESS, OVERLAP, DOUBLED)}
    rules["SCAPE"] = CONTESTANTS["SCAPE"]._replace(start={**CONTESTANTS["SCAPE"].start, "rate": 0.00566})
    for name in _TUNED_ROUNDS:
        lengths = {"local_steps": 10}, {"local_steps": 30}
        rules[name] = CONTESTANTS[name]._replace(
            ladders=("outer_momentum", "rate"), start=_INNER | _OUTER, variants=lengths
        )
    dense = {BASELINE: CONTESTANTS[BASELINE]._replace(ladders=("rate",))}
    field = {}
    for name in (x for x in (*rules, _GASLOC) if x in names or _CHOSEN_WITH.get(x) in names):
        try:
            if name == _GASLOC:  # between two workers it differs from our DiLoCo only in its codec
                tuned = plan.tune_variants(study, base, "DiLoCo", rules | dense)
                variants = tuple(
                    {x: getattr(run, x) for x in (*_INNER, *_OUTER, "local_steps")} for run in tuned
                )
                rules[name] = CONTESTANTS[name]._replace(ladders=(), start={}, variants=variants)
            field[name] = plan.entries(study, base, name, rules | dense)
        except Missing:
            print(f"{name} is left out, because {study.journal} lacks its runs. Give --text to train them.")
    if not field:
        raise Missing
    return field


def time_all(
    track: Track, field: Field, path: pathlib.Path, speeds: Sequence[float], most_secs: float, turns: int = 1
) -> None:
    """Times the start of every run at every speed, and each contestant's best run to its end at the middle speed.

    There, those close behind the best run to their end `turns` times.
    """
    for mbit in (*speeds, _NO_LIMIT):
        timings = Timings(path, mbit)
        for run in (entry.shortest for entries in field.values() for entry in entries):
            if not timings.clocks(run, EVEN):
                timings.add(run, EVEN, track.time(run, [mbit] * run.workers if mbit else [], most_secs))
    timings = Timings(path, sorted(speeds)[(len(speeds) - 1) // 2])
    while wanted := timings.next_turn(field, EVEN, turns):
        timings.add(wanted.run, EVEN, track.time(wanted.run, [timings.mbit] * wanted.run.workers, math.inf))
    for _, run in timings.fastest(field, EVEN).values():
        if not timings.endings(run, EVEN):
            timings.add(run, EVEN, track.time(run, [timings.mbit] * run.workers, math.inf))


def table(field: Field, path: pathlib.Path, speeds: Sequence[float]) -> Iterator[Row]:
    """Yields the steps and the seconds to the dense loss of each contestant's variants."""
    columns = {f"{x:g} Mbit/s" if x else "no limit": Timings(path, x) for x in (*speeds, _NO_LIMIT)}
    for name, entries in field.items():
        for _, run in entries:
            row = {
                "seconds to the dense loss": CONTESTANTS[name].label + variant(run),
                "steps": f"{run.steps:,}",
            }
            yield row | {title: secs_cell(timings, run, EVEN) for title, timings in columns.items()}


def picture(field: Field, path: pathlib.Path, speeds: Sequence[float]) -> Figure:
    """Plots the time of each contestant's fastest variant against the link's speed."""
    figure, speeds = Figure(figsize=(9, 3.6), layout="constrained"), sorted(speeds)
    axes, links = figure.subplots(), [Timings(path, x) for x in speeds]
    timed = [name for name in field if any(x.clocks(run, EVEN) for x in links for _, run in field[name])]
    # Between two workers gossip is an all-reduce, so GASLoC's curve would cover that of our DiLoCo.
    hidden = {DOUBLED, "DiLoCo"} if _GASLOC in timed else {DOUBLED}
    for name in (x for x in timed if x not in hidden):
        best = [min((x.median(run, EVEN), not x.endings(run, EVEN)) for _, run in field[name]) for x in links]
        secs, is_estimate = zip(*best, strict=True)
        label = CONTESTANTS[name].label.replace("`", "")
        colour = axes.loglog(speeds, secs, "--" if name in PEERS else "-", label=label)[0].get_color()
        fills = ["white" if x else colour for x in is_estimate]
        axes.scatter(speeds, secs, c=fills, edgecolors=colour, zorder=3)
    axes.set(xlabel="link speed (Mbit/s)", ylabel="time to the dense run's loss (s)")
    low, high = axes.get_ylim()
    ticks = [x * 10**n for n in range(6) for x in (1, 2, 5) if low <= x * 10**n <= high]
    axes.set_xticks(speeds, [f"{x:g}" for x in speeds])
    axes.set_yticks(ticks, [f"{x:,}" for x in ticks])
    axes.minorticks_off()
    figure.legend(title=KEY, loc="outside right center", frameon=False)
    return figure
