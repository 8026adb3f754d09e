"""Which runs the ladder has, and the rule that gives each its learning rate."""

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from scripts.bench._ladder_run import ROUND, SHAPES, Run

SHORT, LONG, BATCH = 500, 4000, 2048
TOKENS_A_PARAMETER = 20
BATCHES = (512, 1024, 2048, 5120)
WORKERS = (2, 8, 32)
SIZES = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0)  # the other SHAPES are those of the prediction
SMALLEST = SIZES[0]


class Method(NamedTuple):
    """What was tuned once, at the two smallest sizes."""

    smallest_rate: float  # of a short run of the smallest model, which is mostly embedding and head
    rate: float  # of a short run at every other size
    fall: float  # the rate is proportional to steps ** -fall
    settings: dict[str, Any]


_DILOCO = Method(0.064, 0.064, 1 / 6, {"b1": 0.5, "b2": 0.99, "outer_momentum": 0.8})
METHODS = {
    "adamw": Method(0.064, 0.128, 1 / 6, {"b2": 0.99}),
    "onebit_d1": Method(0.064, 0.064, 1 / 3, {"b1": 0.95}),
    "onebit_d0.25": Method(0.128, 0.128, 1 / 3, {"b1": 0.95}),
    "lion": Method(0.032, 0.032, 1 / 3, {"b1": 0.8, "b2": 0.9, "decay": 0.3}),
    "diloco": _DILOCO,
    "diloco_int1": _DILOCO,
}
ONEBIT = ("onebit_d1", "onebit_d0.25")


def ruled(method: str, size: float = SMALLEST, steps: int = SHORT, batch: int = BATCH, **changes: Any) -> Run:
    """A run at the rate of the rule, rounded to a power of the root of 2 so that tables share runs."""
    tuned = METHODS[method]
    rate = tuned.smallest_rate if size == SMALLEST else tuned.rate
    # At equal tokens this is the root of the batch.
    factor = (steps / SHORT) ** -tuned.fall * (batch / BATCH) ** (0.5 - tuned.fall)
    run = Run(method, size, steps, batch, rate=rate, **tuned.settings)
    return replace(times(run, factor), **changes)


def times(run: Run, factor: float) -> Run:
    """The run at a multiple of its rate."""
    steps_of_grid = round(2 * math.log2(run.rate * factor / 0.001))
    return replace(run, rate=float(f"{0.001 * 2 ** (steps_of_grid / 2):.3g}"))


def full(method: str, size: float) -> Run:
    """20 tokens for each parameter. The batch doubles whenever the tokens have grown fourfold, from 16 M on."""
    tokens = TOKENS_A_PARAMETER * size * 1e6
    batch = BATCH << max(0, math.floor(math.log(tokens / 4e6, 4)))
    return ruled(method, size, ROUND * round(tokens / batch / ROUND), batch)


def at_batch(method: str, batch: int) -> Run:
    """The tokens of a short run in other batches."""
    return ruled(method, steps=SHORT * BATCH // batch, batch=batch)


def rungs(method: str) -> list[Run]:
    """The short runs, those of 20 tokens for each parameter, and a long one."""
    return [
        *(ruled(method, size) for size in SHAPES),
        *(full(method, size) for size in SHAPES),
        ruled(method, steps=LONG),
    ]


def checked(method: str, size: float) -> list[Run]:
    """The runs that are repeated at half and at twice their rate."""
    others = {
        SMALLEST: [at_batch(method, BATCHES[0]), at_batch(method, BATCHES[-1])],
        SIZES[1]: [full(method, SIZES[1])],
    }
    return [ruled(method, size), *(others.get(size, []) if method in ("adamw", "onebit_d1") else [])]


# Changes of onebit at the smallest size that could remove a limit.
REMEDIES: dict[str, dict[str, Any]] = {
    "the default memory, b1 = 0.9": {"b1": 0.9},
    "the embedding is sent whole and moved by Adam": {"whole": "embed"},
    "the head is sent whole and moved by Adam": {"whole": "head"},
    "rows and columns of a gradient are balanced before the rotation": {"balance": 0.5},
    "updates are averaged over about two steps": {"smoothing": 0.5},
    "steps of a row are longer while its gradients agree": {"agreement": 1.0},
}
# Neighbours of the settings in METHODS.
TUNING: dict[str, tuple[dict[str, Any], ...]] = {
    "adamw": ({"b2": 0.95}, {"floor": 0.0}),
    "lion": ({"b1": 0.5}, {"b1": 0.9, "b2": 0.99}),
    "diloco": ({"outer_momentum": 0.7}, {"outer_momentum": 0.9}, {"b1": 0.9, "outer_momentum": 0.7}),
    "diloco_int1": ({"outer_rate": 1.0}, {"outer_momentum": 0.9}),
}
MEMORIES: tuple[dict[str, Any], ...] = ({}, {"b1": 0.9}, {"b1": 0.975}, {"mu": 0.15}, {"mu": 0.6})
START_SIZE = 0.3
# It sends as much for a token as density 0.25.
FOURFOLD_BATCH = ruled("onebit_d1", steps=LONG // 4, batch=4 * BATCH)


def starts(method: str) -> dict[str, Run]:
    """A run with less care for its first steps, which is how the bench of convergence trains."""
    run = ruled(method, START_SIZE)
    width = SHAPES[START_SIZE][0]
    one_rate = replace(run, base_width=float(width), rate=0.008)
    return {
        "one rate, warm-up of 25 steps": replace(one_rate, warmup=0.05),
        "one rate, warm-up of 100 steps": one_rate,
        "the embedding's own rate, warm-up of 100 steps": run,
    }


def _seeded(make: Callable[[str, float], list[Run]]) -> Callable[[str, float, int], list[Run]]:
    return lambda method, size, seed: [replace(run, seed=seed) for run in make(method, size)]


def _rates(method: str, size: float, seed: int) -> list[Run]:
    return [times(run, factor) for run in checked(method, size) for factor in (1, 0.5, 2) if seed == 0]


def _long(method: str, size: float) -> list[Run]:
    runs = [ruled(method, steps=LONG), *([FOURFOLD_BATCH] if method == FOURFOLD_BATCH.method else [])]
    return runs if size == SMALLEST else []


def _agreement(method: str, size: float) -> list[Run]:
    runs = [ruled(method, size), *([full(method, size)] if size == SMALLEST else [])]
    return [replace(run, agreement=1.0) for run in runs if method == "onebit_d1"]


def _batch(method: str, size: float) -> list[Run]:
    is_compared = size == SMALLEST and method in ("adamw", *ONEBIT)
    return [at_batch(method, batch) for batch in BATCHES if is_compared]


def _workers(method: str, size: float) -> list[Run]:
    return [ruled(method, workers=n) for n in WORKERS if size == SMALLEST and method in ONEBIT]


def _memory(method: str, size: float, seed: int) -> list[Run]:
    is_tried = (method, size, seed) == ("onebit_d1", SMALLEST, 0)
    return [ruled(method, workers=n, **change) for n in WORKERS for change in MEMORIES if is_tried]


def _tuning(method: str, size: float, seed: int) -> list[Run]:
    return [ruled(method, **change) for change in TUNING.get(method, ()) if (size, seed) == (SMALLEST, 0)]


def _remedies(method: str, size: float) -> list[Run]:
    return [ruled(method, **x) for x in REMEDIES.values() if (method, size) == ("onebit_d1", SMALLEST)]


def _start(method: str, size: float) -> list[Run]:
    return list(starts(method).values()) if size == START_SIZE and method in ("adamw", "onebit_d1") else []


# Each gives its runs of a method, a size and a seed.
PARTS: dict[str, Callable[[str, float, int], list[Run]]] = {
    "short": _seeded(lambda method, size: [ruled(method, size)]),
    "full": _seeded(lambda method, size: [full(method, size)]),
    "long": _seeded(_long),
    "batch": _seeded(_batch),
    "workers": _seeded(_workers),
    "rates": _rates,
    "tuning": _tuning,
    "memory": _memory,
    "remedies": _seeded(_remedies),
    "agreement": _seeded(_agreement),
    "start": _seeded(_start),
}


def planned(
    parts: tuple[str, ...], methods: tuple[str, ...], sizes: tuple[float, ...], seeds: tuple[int, ...]
) -> Iterator[Run]:
    """The runs, each once; small sizes come first."""
    choices = itertools.product(sorted(sizes), parts, methods, seeds)
    return iter(
        dict.fromkeys(run for size, part, method, seed in choices for run in PARTS[part](method, size, seed))
    )
