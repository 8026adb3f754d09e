"""The methods of the study, and how each is tuned: from the best guess there was for it, along the same kinds of ladders."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from scripts.bench._lib.english import SHAPES, on_grid
from scripts.bench._lib.study import Study
from scripts.bench._whitening import budget, forms
from scripts.bench._whitening.point import STEPS, TUNED_SIZE, Run, in_whole_rounds

SEEDS = {TUNED_SIZE: (0, 1, 2), 1.0: (0, 1, 2), 3.0: (0,)}


LADDERS: dict[str, Sequence[float]] = {
    "rate": [on_grid(0.00025 * 2 ** (i / 2)) for i in range(17)],
    "embedding_rate": [on_grid(0.002 * 2**i) for i in range(9)],
    "head_factor": (0.125, 0.25, 0.5, 1.0, 2.0, 4.0),
    "b1": (0.5, 0.8, 0.9, 0.95, 0.975, 0.9875, 0.994),
    "b2": (0.99, 0.999),
    "weight_decay": (0.00625, 0.025, 0.1, 0.4),
    "outer_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8),
    "outer_momentum": (0.3, 0.5, 0.7, 0.8, 0.9),
    "density": (1 / 64, 1 / 32, 1 / 16, 1 / 8),  # the last still sends less than any other method
}
_ADAM = ("rate", "embedding_rate", "b1")
_ROUNDS = ("outer_rate", "rate", "outer_momentum")


class Method(NamedTuple):
    """Where tuning starts, and the settings that it moves one after the other."""

    start: Run
    ladders: tuple[str, ...] = _ADAM


_muon = Run("muon", rate=0.0113, momentum=0.95)
_onebit = Run("onebit", rate=0.00566, b1=0.95, momentum=0.3)
_quarter = replace(_onebit, density=0.25, b1=0.975, momentum=0.45)
_scape = Run("scape", density=0.1, rate=0.00566)
_local = Run(rate=0.00566, b1=0.8, outer_rate=0.7, outer_momentum=0.7)
_local_muon = replace(_local, optimizer="muon", rate=0.008, b1=0.9, momentum=0.9)
# On a ring of eight, an outer rate of 1.4 drives the workers apart.
_isotropic: dict[str, Any] = {"outer": "gasloc", "isotropic": True, "outer_rate": 1.0}

DENSE, MUON, WHITENED = "AdamW", "Muon", "whitened onebit"
METHODS = {
    DENSE: Method(Run()),
    MUON: Method(_muon, ("rate", "embedding_rate", "head_factor")),
    "onebit": Method(_onebit),
    WHITENED: Method(replace(_onebit, whiten=True)),
    "whitened onebit, density 0.25": Method(replace(_quarter, whiten=True, rate=0.008)),
    "whitened SCAPE, density 0.1": Method(replace(_scape, whiten=True, rate=0.0113)),
    "SCAPE, density 0.1": Method(replace(_scape, rate=0.004)),
}
# Name -> the arguments of `budget.best`, which finds the whole form of the rounds.
FOR_A_BUDGET = {f"{x} for 1/{times}": (x, times) for times in budget.BUDGETS for x in budget.FORMS}
# That search also moves b2 and the weight decay, so AdamW gets the same chance.
RETUNED = f"{DENSE}, b2 and decay tuned"
DEFAULT_NAMES = (*METHODS, RETUNED, *FOR_A_BUDGET)
# Methods with rounds of 30 steps, which run only when --methods names them.
FIXED_ROUNDS = {
    "GASLoC": Method(replace(_local, outer="gasloc"), _ROUNDS),
    "GASLoC, Muon inside": Method(replace(_local_muon, outer="gasloc"), _ROUNDS),
    "GASLoC, whitened AdamW inside": Method(
        replace(_local, outer="gasloc", whiten=True, outer_rate=1.0, rate=0.008), _ROUNDS
    ),
    "GASLoC, isotropic outer step": Method(replace(_local, **_isotropic), _ROUNDS),
    "DiLoCo": Method(replace(_local, outer="diloco"), _ROUNDS),
    # Its paper scales Muon's steps for the spectral norm. Here they have the size of AdamW's, as in all rows.
    "MuLoCo": Method(replace(_local_muon, outer="diloco", nesterov=False), _ROUNDS),
    "IsoLoCo": Method(replace(_local, outer="diloco", isotropic=True, outer_rate=1.4), _ROUNDS),
    "SparseLoCo": Method(
        replace(_local, outer="sparseloco", density=1 / 64, outer_rate=1.0, outer_momentum=0.0),
        ("outer_rate", "rate", "density"),
    ),
}
METHODS |= FIXED_ROUNDS
NAMES = (*DEFAULT_NAMES, *FIXED_ROUNDS)


def tuned(study: Study[Run], name: str, size: float) -> Run:
    """The method's best short run of a size.

    All ladders are climbed at the smallest size, and that of the rate again at the second, from the guess that it falls as
    the root of the width. The largest size continues the power law through those two, but falls no faster than in muP.
    That leaves AdamW's rate far too high, so there the baseline alone climbs once more, from muP's.
    """
    small, middle, _ = SEEDS
    if size == small and name in FOR_A_BUDGET:
        return budget.best(study, *FOR_A_BUDGET[name]).run()
    if size == small and name == RETUNED:
        ladders = {x: LADDERS[x] for x in ("b2", "weight_decay", "rate")}
        return study.tuned(tuned(study, DENSE, size), ladders)
    if size == small:
        return study.tuned(METHODS[name].start, {x: LADDERS[x] for x in METHODS[name].ladders})
    first, widths = tuned(study, name, small), {size: SHAPES[size][0] for size in SEEDS}
    guess = replace(first, size=middle, rate=on_grid(first.rate * (widths[small] / widths[middle]) ** 0.5))
    second = study.tuned(guess, {"rate": LADDERS["rate"]})
    if size == middle:
        return second
    if name == DENSE:
        guess = replace(second, size=size, rate=on_grid(first.rate * widths[small] / widths[size]))
        return study.tuned(guess, {"rate": LADDERS["rate"]})
    fall = math.log(first.rate / second.rate) / math.log(widths[middle] / widths[small])
    rate = second.rate * (widths[middle] / widths[size]) ** min(max(fall, 0), 1)
    return replace(second, size=size, rate=on_grid(rate))


def lengthened(run: Run) -> Run:
    """The run in `STEPS` steps. Rates fall as in the scaling study: as the steps' cube root, in rounds the sixth."""
    factor = (run.steps / STEPS) ** (1 / 6 if run.outer else 1 / 3)
    rate, embedding_rate = (float(f"{factor * x:.2g}") for x in (run.rate, run.embedding_rate))
    return in_whole_rounds(replace(run, rate=rate, embedding_rate=embedding_rate), STEPS)


# Changes of whitened onebit.
FORMS: dict[str, dict[str, Any]] = {
    "the library's": {},
    **{name: {"form": name} for name in forms.FORMS},
    # The most that any treatment of these two could gain. Adam's steps are shorter than those of a sign.
    "embedding and head sent whole, to Adam": {
        "form": "layers only",
        "whole": "embed head",
        "head_factor": 2.0,
    },
}
# Changes of Muon, onebit and whitened onebit alike.
LIMITS: dict[str, Callable[[Run], Run]] = {
    "as in the study": lambda run: run,
    "workers with unlike text": lambda run: replace(run, unlike=True),
    "2 workers": lambda run: replace(run, workers=2),
    "32 workers of 64 tokens": lambda run: replace(run, workers=32),
    "8 workers of 64 tokens": lambda run: replace(run, batch=512, rate=on_grid(run.rate / 2**0.5)),
    # The embedding's rate would be far too high for a head.
    "a tied head": lambda run: replace(run, tied=True, embedding_rate=run.rate),
    "a model in bfloat16": lambda run: replace(run, dtype="bfloat16"),
}
# Stale gradients may want a lower rate, or less momentum, which is a delay too.
LATE: dict[str, Callable[[Run], Run]] = {
    "the same settings": lambda run: replace(run, late=True),
    "half the rate": lambda run: replace(run, late=True, rate=on_grid(run.rate / 2)),
    "b1 = 0.9": lambda run: replace(run, late=True, b1=0.9),
}
# Gossip in int4 beside float32, at the settings that won for int8. Name -> the run and its seeds.
IN_INT4 = f"{budget.INT4} for 1/{budget.BUDGETS[0]}"
_pairs = budget.Choice(25, ("random_pairs", "int8"), weight_decay=0.00625, outer_rate=0.7).run()
GOSSIP_CASES = {
    "8 workers": (_pairs, (0, 1, 2)),
    "32 workers of 64 tokens": (replace(_pairs, workers=32), (0, 1, 2)),
    "8 workers with unlike text, unwhitened": (replace(_pairs, unlike=True, whiten=False), (0,)),
}
