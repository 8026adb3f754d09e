"""Which runs the ladder has, and the rule that gives each its learning rate."""

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from scripts.bench._ladder.run import ROUND, Run
from scripts.bench._lib.english import SHAPES, on_grid

SHORT, LONG, BATCH = 500, 4000, 2048
TOKENS_A_PARAMETER = 20
SIZES = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0)  # the other SHAPES are those of the recipes
SMALLEST = SIZES[0]


class Rate(NamedTuple):
    """A learning rate of short runs, and how it falls in longer ones: as steps ** -fall."""

    short: float
    fall: float = 1 / 3


class Method(NamedTuple):
    """What was tuned once, at the two smallest sizes."""

    smallest: Rate  # the smallest model is mostly embedding and head
    others: Rate
    settings: dict[str, Any]


_DILOCO = Method(Rate(0.064, 1 / 6), Rate(0.064, 1 / 6), {"b1": 0.5, "b2": 0.99, "outer_momentum": 0.8})
METHODS = {
    "adamw": Method(Rate(0.064, 1 / 6), Rate(0.128), {"b2": 0.99}),
    "onebit_d1": Method(Rate(0.064), Rate(0.064), {"b1": 0.95}),
    "onebit_d0.25": Method(Rate(0.0905), Rate(0.0905), {"mu": 0.45, "linger": 3}),
    "lion": Method(Rate(0.032), Rate(0.032), {"b1": 0.8, "b2": 0.9, "decay": 0.3}),
    "diloco": _DILOCO,
    "diloco_int1": _DILOCO._replace(settings=_DILOCO.settings | {"outer_rate": 1.0}),
}


def ruled(method: str, size: float = SMALLEST, steps: int = SHORT, batch: int = BATCH) -> Run:
    """A run at the rate of the rule, rounded to a power of the root of 2 so that tables share runs."""
    tuned = METHODS[method]
    rate = tuned.smallest if size == SMALLEST else tuned.others
    # At equal tokens this is the root of the batch.
    factor = (steps / SHORT) ** -rate.fall * (batch / BATCH) ** (0.5 - rate.fall)
    run = Run(method, size, steps, batch, rate=rate.short, **tuned.settings)
    if method == "onebit_d0.25":
        # An entry remembers 20 of its turns, as at density 1, but no more than a 25th of the run.
        run = replace(run, b1=round(1 - 1 / min(80, steps / 25), 4))
    return replace(run, rate=on_grid(run.rate * factor))


def full(method: str, size: float) -> Run:
    """20 tokens for each parameter. The batch doubles whenever the tokens have grown fourfold, from 16 M on."""
    tokens = TOKENS_A_PARAMETER * size * 1e6
    batch = BATCH << max(0, math.floor(math.log(tokens / 4e6, 4)))
    return ruled(method, size, ROUND * round(tokens / batch / ROUND), batch)


def rungs(method: str) -> list[Run]:
    """The short runs, those of 20 tokens for each parameter, and a long one."""
    return [
        *(ruled(method, size) for size in SHAPES),
        *(full(method, size) for size in SHAPES),
        ruled(method, steps=LONG),
    ]


# AdamW's long runs, and the rate that did best in trials. Gaps are measured against these.
RETUNED = {full("adamw", SIZES[1]): 0.0453, ruled("adamw", steps=LONG): 0.064}


def at_best_rate(run: Run) -> Run:
    return replace(run, rate=RETUNED.get(run, run.rate))


def _long(method: str, size: float) -> list[Run]:
    return [ruled(method, steps=LONG)] if size == SMALLEST else []


def _retuned(method: str, size: float) -> list[Run]:
    return [at_best_rate(run) for run in RETUNED if (run.method, run.size) == (method, size)]


# Each gives its runs of a method and a size.
PARTS: dict[str, Callable[[str, float], list[Run]]] = {
    "short": lambda method, size: [ruled(method, size)],
    "full": lambda method, size: [full(method, size)],
    "long": _long,
    "retuned": _retuned,
}


def planned(
    parts: tuple[str, ...], methods: tuple[str, ...], sizes: tuple[float, ...], seeds: tuple[int, ...]
) -> Iterator[Run]:
    """The runs, each once; small sizes come first."""
    choices = itertools.product(sorted(sizes), parts, methods, seeds)
    runs = (
        replace(run, seed=seed) for size, part, method, seed in choices for run in PARTS[part](method, size)
    )
    return iter(dict.fromkeys(runs))
