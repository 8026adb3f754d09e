"""How each contestant of the race is tuned, and how long it has to train.

Rounds are tuned fully at their first length, and at the others only in their outer momentum. Our methods are tuned in one
process and timed in four, which round differently, so a timed run can end up to 0.01 above the dense loss.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from scripts.bench._lib.english import on_grid
from scripts.bench._lib.study import Study
from scripts.bench._race.contestants import BASELINE, CONTESTANTS, DOUBLED, Contestant
from scripts.bench._race.task import Run

OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
# Name -> the share of the speed that each worker's link has. Links with a limit have a round trip of 20 ms.
EVEN, UNEVEN, FREE = "even links", "one slow link", "no limit"
LINKS: dict[str, tuple[float, ...]] = {EVEN: (1, 1, 1, 1), UNEVEN: (1, 1, 1, 0.1), FREE: ()}
LONGEST = 4  # times the baseline's steps; whoever needs more does not finish
_SLOPE = 0.35  # about what the loss falls by when the logarithm of the steps grows by 1
_CLOSE = _SLOPE / 20
LADDERS: dict[str, Sequence[float]] = {
    "rate": [on_grid(0.001 * 2 ** (i / 2)) for i in range(15)],
    "embedding_factor": (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0),
    "b1": (0.5, 0.8, 0.9, 0.95, 0.975),
    "b2": (0.99, 0.999),
    "weight_decay": (0.025, 0.1),
    "outer_rate": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "outer_momentum": (0.0, 0.3, 0.5, 0.7, 0.8, 0.9),
}
Rules = Mapping[str, Contestant]


def tune_variants(study: Study[Run], base: Run, name: str, rules: Rules = CONTESTANTS) -> list[Run]:
    """The best run of each of the contestant's variants, with the optimizer and the steps of `base`."""
    contestant = rules[name]
    ladders, (first, *others) = contestant.ladders, contestant.variants
    # A variant needs whole rounds, and two lines of the log to be timed.
    others = [x for x in others if base.steps % (unit := Run("", **x).log_every) == 0 and base.steps > unit]
    start = base if name == BASELINE else tune_variants(study, base, BASELINE, rules)[0]
    if name == DOUBLED:
        start = replace(start, rows=2 * base.rows, steps=of_length(base, base.steps / 2).steps)
    start = replace(start, contestant=name, **contestant.start, **first)
    best = study.tune(start, {x: LADDERS[x] for x in ladders})
    return [best, *(study.tune(replace(best, **x), {y: LADDERS[y] for y in ladders[:1]}) for x in others)]


def of_length(run: Run, steps: float) -> Run:
    """The run in at least `steps`. Its rate follows the rule of docs/choosing.md, in rounds less steeply."""
    steps = run.log_every * math.ceil(steps / run.log_every)
    if steps == run.steps:
        return run
    factor = (run.steps / steps) ** (1 / 6 if run.local_steps else 1 / 3)
    return replace(run, steps=steps, rate=float(f"{factor * run.rate:.3g}"))


def shortest(study: Study[Run], first: Run, goal: float) -> Run | None:
    """The shortest form of a tuned run that ends at the goal or below, to within a twentieth; None if too long.

    Each length has a schedule of its own: in the middle of a longer run, the loss is higher by the rate that is left.
    """
    most, unit = LONGEST * first.steps, first.log_every

    def excess(run: Run) -> float:
        return study.loss(run) - goal

    run, short, long = first, None, None  # the longest that misses the loss, and the shortest that reaches it
    while True:
        short, long = (short, run) if excess(run) <= 0 else (run, long)
        fewest = short.steps + unit if short else unit
        if long and (excess(long) >= -_CLOSE or long.steps <= max(fewest, 1.05 * (fewest - unit))):
            return long
        if fewest > most:
            return None
        slope = _SLOPE
        if short and long and math.isfinite(excess(short)):
            slope = (excess(short) - excess(long)) / math.log(long.steps / short.steps)
        guess = run.steps * math.exp(min(max((excess(run) + _CLOSE / 2) / slope, -1), 1))
        run = of_length(first, min(max(guess, fewest), long.steps - unit if long else most))


class Entry(NamedTuple):
    """A variant of a contestant: its tuned run of the baseline's length, and the shortest that reaches the goal."""

    tuned: Run
    shortest: Run


def entries(study: Study[Run], base: Run, name: str, rules: Rules = CONTESTANTS) -> list[Entry]:
    """The contestant's variants that finish."""
    goal = study.result(tune_variants(study, base, BASELINE, rules)[0])["loss"]
    return [
        Entry(x, run) for x in tune_variants(study, base, name, rules) if (run := shortest(study, x, goal))
    ]
