"""The contestants of the race, how each is tuned, and how long each has to train."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from scripts.bench._lib.english import on_grid
from scripts.bench._lib.study import Study, rank
from scripts.bench._race.task import DENSITY_WARMUP, ROUND, Run

LONGEST = 4  # times the baseline's steps; whoever needs more does not finish
_SLOPE = 0.35  # about what the loss falls by when the logarithm of the steps grows by 1
_CLOSE = _SLOPE / 20
LADDERS: dict[str, Sequence[float]] = {
    "rate": [on_grid(0.00025 * 2 ** (i / 2)) for i in range(15)],
    "embedding_factor": (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0),
    "b1": (0.8, 0.9, 0.95, 0.975),
    "outer_rate": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "outer_momentum": (0.3, 0.5, 0.7, 0.8, 0.9),
}


class Contestant(NamedTuple):
    """`form` is what torch_worker.py takes, or else flags of our trainer. Tuning moves `ladders` in turn, from `start`."""

    is_ours: bool
    form: str
    start: dict[str, Any]
    ladders: tuple[str, ...] = ("rate",)


_STEPS = "--mesh.data 4 --optimizer.name"
_ROUNDS = f"--mesh.data 1 --mesh.worker 4 --outer.name gasloc --outer.local_steps {ROUND} --outer.evaluate_workers False"
_OUTER = {"outer_rate": 1.0, "outer_momentum": 0.7, "b1": 0.8}
BASELINE = "DDP"
# Peers start from what the baseline has found. We start from docs/choosing.md, and tune the rate alone.
CONTESTANTS = {
    BASELINE: Contestant(False, "", {}, ("rate", "embedding_factor", "b1")),
    "DDP, bfloat16": Contestant(False, "bfloat16", {}),
    # It waits for round trips, not for bytes, so a lower rank would only need more steps.
    "DDP, PowerSGD of rank 16": Contestant(False, "PowerSGD 16", {}),
    "torchft's DiLoCo": Contestant(False, "DiLoCo", _OUTER, ("rate", "outer_rate", "outer_momentum")),
    "onebit": Contestant(
        True, f"{_STEPS} onebit --optimizer.linger 3", {"rate": 0.00283, "b1": 0.95, "b2": 0.95}
    ),
    "SCAPE": Contestant(
        True,
        f"{_STEPS} scape --optimizer.density 0.1 --optimizer.density_warmup_fraction {DENSITY_WARMUP}",
        {"rate": 0.00566, "embedding_factor": 8.0, "b2": 0.95},
    ),
    "GASLoC": Contestant(
        True,
        f"{_ROUNDS} --outer.topology random_ring --outer.payload_dtype int8 --optimizer.name adamw",
        _OUTER,
    ),
}


def tuned(study: Study[Run], base: Run, name: str) -> Run:
    """The contestant's best run of as many steps as `base`."""
    contestant = CONTESTANTS[name]
    start = base if contestant.is_ours or name == BASELINE else tuned(study, base, BASELINE)
    ladders = {setting: LADDERS[setting] for setting in contestant.ladders}
    return study.tuned(replace(start, contestant=name, **contestant.start), ladders)


def of_length(run: Run, steps: float) -> Run:
    """The run in whole rounds of at least `steps`. Its rate follows the rule of docs/choosing.md, in rounds less steeply."""
    steps = ROUND * math.ceil(steps / ROUND)
    if steps == run.steps:
        return run
    factor = (run.steps / steps) ** (1 / 6 if run.outer_rate else 1 / 3)
    return replace(run, steps=steps, rate=float(f"{factor * run.rate:.3g}"))


def shortest(study: Study[Run], base: Run, name: str) -> Run | None:
    """The contestant's shortest run that ends at the baseline's loss or below, to within a twentieth; None if too long.

    Each length has a schedule of its own: in the middle of a longer run, the loss is higher by the rate that is left.
    """
    first = tuned(study, base, name)
    if name == BASELINE:
        return first
    goal, most = study.result(tuned(study, base, BASELINE))["loss"], LONGEST * base.steps

    def excess(run: Run) -> float:
        return rank(study.result(run)) - goal

    run, short, long = first, None, None  # the longest that misses the loss, and the shortest that reaches it
    while True:
        short, long = (short, run) if excess(run) <= 0 else (run, long)
        fewest = short.steps + ROUND if short else ROUND
        if long and (excess(long) >= -_CLOSE or long.steps <= max(fewest, 1.05 * (fewest - ROUND))):
            return long
        if fewest > most:
            return None
        slope = _SLOPE
        if short and long and math.isfinite(excess(short)):
            slope = (excess(short) - excess(long)) / math.log(long.steps / short.steps)
        guess = run.steps * math.exp(min(max((excess(run) + _CLOSE / 2) / slope, -1), 1))
        run = of_length(first, min(max(guess, fewest), long.steps - ROUND if long else most))
