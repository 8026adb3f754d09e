"""The methods of the study, and how each is tuned: from the best guess there was for it, along the same ladders."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from scripts.bench._lib.english import SHAPES, on_grid
from scripts.bench._lib.english_run import Run
from scripts.bench._lib.study import Study
from scripts.bench._whitening import budget

STEPS = 2460  # of 2,048 tokens: 5.04 M
SEEDS = {0.3: (0, 1, 2), 1.0: (0, 1, 2), 3.0: (0,)}
SMALL, MIDDLE, _ = SEEDS
LADDERS: dict[str, Sequence[float]] = {
    "rate": [on_grid(0.00025 * 2 ** (i / 2)) for i in range(17)],
    "embedding_rate": [on_grid(0.002 * 2**i) for i in range(9)],
    "b1": (0.5, 0.8, 0.9, 0.95, 0.975, 0.9875, 0.994),
    "b2": (0.99, 0.999),
    "weight_decay": (0.00625, 0.025, 0.1, 0.4),
}
_ONEBIT = Run("onebit", rate=0.00566, b1=0.95, momentum=0.3)
DENSE, MUON, WHITENED = "AdamW", "Muon", "whitened onebit"
# Where tuning starts.
METHODS = {
    DENSE: Run(),
    MUON: Run("muon", rate=0.0113, momentum=0.95),
    "onebit": _ONEBIT,
    WHITENED: replace(_ONEBIT, whiten=True),
    "whitened onebit, density 0.25": Run("onebit", True, 0.25, rate=0.008, b1=0.975, momentum=0.45),
    "whitened SCAPE, density 0.1": Run("scape", True, 0.1, rate=0.0113),
    "SCAPE, density 0.1": Run("scape", False, 0.1, rate=0.004),
}
# Name -> the arguments of `budget.best_rounds`.
FOR_A_BUDGET = {f"{x} for 1/{times}": (x, times) for times in budget.BUDGETS for x in budget.FORMS}
# That search also moves b2 and the weight decay, so AdamW gets the same chance.
RETUNED = f"{DENSE}, b2 and decay tuned"
NAMES = (*METHODS, RETUNED, *FOR_A_BUDGET)
# Changes of Muon, onebit and whitened onebit alike.
LIMITS: dict[str, Callable[[Run], Run]] = {
    "as in the study": lambda run: run,
    "workers with unlike text": lambda run: replace(run, unlike=True),
    "32 workers of 64 tokens": lambda run: replace(run, workers=32),
    "8 workers of 64 tokens": lambda run: replace(run, batch=512, rate=on_grid(run.rate / 2**0.5)),
    # The embedding's rate would be far too high for a head.
    "a tied head": lambda run: replace(run, tied=True, embedding_rate=run.rate),
}
# Gossip in int4 beside float32, at the settings that won for int8. Name -> the run and its seeds.
_PAIRS = budget.Choice(25, ("random_pairs", "int8"), weight_decay=0.00625, outer_rate=0.7).run()
PAYLOAD_CASES = {
    "8 workers": (_PAIRS, (0, 1, 2)),
    "32 workers of 64 tokens": (replace(_PAIRS, workers=32), (0, 1, 2)),
    "8 workers with unlike text, unwhitened": (replace(_PAIRS, unlike=True, whiten=False), (0,)),
}


def _tune(study: Study[Run], start: Run, *settings: str) -> Run:
    return study.tune(start, {name: LADDERS[name] for name in settings})


def short_run(study: Study[Run], name: str) -> Run:
    """Returns a method's best short run at the smallest size."""
    if name in FOR_A_BUDGET:
        return budget.best_rounds(study, *FOR_A_BUDGET[name]).run()
    if name == RETUNED:
        return _tune(study, short_run(study, DENSE), "b2", "weight_decay", "rate")
    run = _tune(study, METHODS[name], "rate", "embedding_rate")
    return run if name == MUON else _tune(study, run, "b1")


def _short_run_of_size(study: Study[Run], name: str, size: float) -> Run:
    """Tunes the rate again at the middle size, from the guess that it falls as the root of the width.

    The largest size continues the power law through the other two, but falls no faster than in muP. That leaves AdamW's
    rate far too high, so there the baseline alone is tuned once more, from muP's rate.
    """
    small, width = short_run(study, name), {size: SHAPES[size][0] for size in SEEDS}
    if size == SMALL:
        return small
    guess = on_grid(small.rate * (width[SMALL] / width[MIDDLE]) ** 0.5)
    middle = _tune(study, replace(small, size=MIDDLE, rate=guess), "rate")
    if size == MIDDLE:
        return middle
    if name == DENSE:
        guess = on_grid(small.rate * width[SMALL] / width[size])
        return _tune(study, replace(middle, size=size, rate=guess), "rate")
    fall = math.log(small.rate / middle.rate) / math.log(width[MIDDLE] / width[SMALL])
    rate = middle.rate * (width[MIDDLE] / width[size]) ** min(max(fall, 0), 1)
    return replace(middle, size=size, rate=on_grid(rate))


def full_run(study: Study[Run], name: str, size: float) -> Run:
    """Returns a method's run of `STEPS` steps. Its rates fall as the steps' cube root, and in rounds as the sixth."""
    run = _short_run_of_size(study, name, size)
    factor = (run.steps / STEPS) ** (1 / 6 if run.outer else 1 / 3)
    rate, embedding_rate = (float(f"{factor * x:.2g}") for x in (run.rate, run.embedding_rate))
    return replace(run, rate=rate, embedding_rate=embedding_rate).in_whole_rounds(STEPS)
