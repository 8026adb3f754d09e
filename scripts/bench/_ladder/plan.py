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
BATCHES = (512, 1024, 2048, 5120)
WORKERS = (2, 8, 32)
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
ONEBIT = ("onebit_d1", "onebit_d0.25")


def ruled(method: str, size: float = SMALLEST, steps: int = SHORT, batch: int = BATCH, **changes: Any) -> Run:
    """A run at the rate of the rule, rounded to a power of the root of 2 so that tables share runs."""
    tuned = METHODS[method]
    rate = tuned.smallest if size == SMALLEST else tuned.others
    # At equal tokens this is the root of the batch.
    factor = (steps / SHORT) ** -rate.fall * (batch / BATCH) ** (0.5 - rate.fall)
    run = Run(method, size, steps, batch, rate=rate.short, **tuned.settings)
    if method == "onebit_d0.25":
        # An entry remembers 20 of its turns, as at density 1, but no more than a 25th of the run.
        run = replace(run, b1=round(1 - 1 / min(80, steps / 25), 4))
    return replace(times(run, factor), **changes)


def times(run: Run, factor: float) -> Run:
    """The run at a multiple of its rate."""
    return replace(run, rate=on_grid(run.rate * factor))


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
    ends = [at_batch(method, BATCHES[0]), at_batch(method, BATCHES[-1]), ruled(method, steps=LONG)]
    others = ends if size == SMALLEST else [full(method, size)]
    return [ruled(method, size), *(others if method in ("adamw", *ONEBIT) else [])]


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
_PUBLISHED_LION = {"b1": 0.9, "b2": 0.99}
TUNING: dict[Run, tuple[dict[str, Any], ...]] = {
    ruled("adamw"): ({"b2": 0.95}, {"floor": 0.0}),
    ruled("adamw", steps=LONG): ({"rate": 0.032}, {"rate": 0.064}),
    full("adamw", SIZES[1]): ({"rate": 0.032}, {"rate": 0.0453}, {"rate": 0.0905}),
    ruled("lion"): ({"b1": 0.5}, _PUBLISHED_LION),
    ruled("lion", SIZES[1]): (_PUBLISHED_LION, _PUBLISHED_LION | {"rate": 0.064}),
    ruled("diloco"): ({"outer_momentum": 0.7}, {"outer_momentum": 0.9}, {"b1": 0.9, "outer_momentum": 0.7}),
    ruled("diloco_int1"): ({"outer_rate": 0.7}, {"outer_rate": 1.4}),
}
MEMORIES: tuple[dict[str, Any], ...] = ({}, {"b1": 0.9}, {"b1": 0.975}, {"mu": 0.15}, {"mu": 0.6})
START_SIZE = 0.3
ONE_RATES = (0.001, 0.002, 0.004, 0.008, 0.016)
# AdamW's long runs, and the rate that did best in TUNING. Gaps are measured against these.
RETUNED = {full("adamw", SIZES[1]): 0.0453, ruled("adamw", steps=LONG): 0.064}
# Runs of density 0.25 that are compared with density 1 at four times their batch.
QUARTERS = (at_batch("onebit_d0.25", 1024), at_batch("onebit_d0.25", 512), ruled("onebit_d0.25", steps=LONG))
LINGERING = (at_batch("onebit_d1", BATCHES[0]), *rungs("onebit_d1"))
# Runs that were repeated with settings which the ladder does not keep.
AS_DENSITY_1 = tuple(
    run for run in rungs("onebit_d0.25") if run.size <= 3 and (run.size == SMALLEST or run.steps == SHORT)
)
BY_AGREEMENT = (ruled("onebit_d1"), ruled("onebit_d1", SIZES[1]), full("onebit_d1", SMALLEST))


def at_best_rate(run: Run) -> Run:
    return replace(run, rate=RETUNED.get(run, run.rate))


def fourfold(run: Run) -> Run:
    """Density 1 with the tokens and the signs of a run of density 0.25."""
    return ruled("onebit_d1", run.size, run.steps // 4, 4 * run.batch)


def as_density_1(run: Run) -> Run:
    """A run of density 0.25 with the settings of density 1, at the rate that suits them."""
    return replace(times(run, math.sqrt(2)), mu=Run.mu, linger=0, **METHODS["onebit_d1"].settings)


def without() -> dict[str, Run]:
    """Density 0.25 at the smallest batch, with some or all settings of density 1."""
    own = at_batch("onebit_d0.25", BATCHES[0])
    return {
        "linger = 0": replace(own, linger=0),
        "b1 = 0.95": replace(own, b1=0.95),
        "all settings of density 1": as_density_1(own),
    }


def at_one_rate(method: str, rate: float) -> Run:
    """A short run in which all parameters have the same rate, as they have by default in the trainer."""
    return ruled(method, START_SIZE, base_width=float(SHAPES[START_SIZE][0]), rate=rate)


def starts(method: str) -> dict[str, Run]:
    """A run with less care for its first steps, which is how the bench of convergence trains."""
    one_rate = at_one_rate(method, 0.008)
    return {
        "one rate, warm-up of 25 steps": replace(one_rate, warmup=0.05),
        "one rate, warm-up of 100 steps": one_rate,
        "the embedding's own rate, warm-up of 100 steps": ruled(method, START_SIZE),
    }


def _seeded(make: Callable[[str, float], list[Run]]) -> Callable[[str, float, int], list[Run]]:
    return lambda method, size, seed: [replace(run, seed=seed) for run in make(method, size)]


def _listed(*runs: Run) -> Callable[[str, float, int], list[Run]]:
    return _seeded(lambda method, size: [run for run in runs if (run.method, run.size) == (method, size)])


def _rates(method: str, size: float, seed: int) -> list[Run]:
    return [times(run, factor) for run in checked(method, size) for factor in (1, 0.5, 2) if seed == 0]


def _long(method: str, size: float) -> list[Run]:
    return [ruled(method, steps=LONG)] if size == SMALLEST else []


def _bytes(method: str, size: float) -> list[Run]:
    runs = {"onebit_d1": [fourfold(run) for run in QUARTERS], "onebit_d0.25": list(QUARTERS)}
    return runs.get(method, []) if size == SMALLEST else []


def _batch(method: str, size: float) -> list[Run]:
    is_compared = size == SMALLEST and method in ("adamw", *ONEBIT)
    return [at_batch(method, batch) for batch in BATCHES if is_compared]


def _workers(method: str, size: float) -> list[Run]:
    return [ruled(method, workers=n) for n in WORKERS if size == SMALLEST and method in ONEBIT]


def _memory(method: str, size: float, seed: int) -> list[Run]:
    is_tried = (method, size, seed) == ("onebit_d1", SMALLEST, 0)
    return [ruled(method, workers=n, **change) for n in WORKERS for change in MEMORIES if is_tried]


def _tuning(method: str, size: float, seed: int) -> list[Run]:
    tried = (run for run in TUNING if (run.method, run.size, run.seed) == (method, size, seed))
    return [replace(run, **change) for run in tried for change in ({}, *TUNING[run])]


def _remedies(method: str, size: float) -> list[Run]:
    return [ruled(method, **x) for x in REMEDIES.values() if (method, size) == ("onebit_d1", SMALLEST)]


def _start(method: str, size: float) -> list[Run]:
    return list(starts(method).values()) if size == START_SIZE and method in ("adamw", "onebit_d1") else []


def _one_rate(method: str, size: float) -> list[Run]:
    is_compared = size == START_SIZE and method in ("adamw", "onebit_d1")
    return [at_one_rate(method, rate) for rate in ONE_RATES if is_compared]


# Each gives its runs of a method, a size and a seed.
PARTS: dict[str, Callable[[str, float, int], list[Run]]] = {
    "short": _seeded(lambda method, size: [ruled(method, size)]),
    "full": _seeded(lambda method, size: [full(method, size)]),
    "long": _seeded(_long),
    "batch": _seeded(_batch),
    "workers": _seeded(_workers),
    "bytes": _seeded(_bytes),
    "quarter": _listed(*map(as_density_1, AS_DENSITY_1)),
    "linger": _listed(*(replace(run, linger=3) for run in LINGERING), *without().values()),
    "rates": _rates,
    "tuning": _tuning,
    "memory": _memory,
    "remedies": _seeded(_remedies),
    "agreement": _listed(*(replace(run, agreement=1.0) for run in BY_AGREEMENT)),
    "start": _seeded(_start),
    "one_rate": _seeded(_one_rate),
    "retuned": _listed(*map(at_best_rate, RETUNED)),
}


def planned(
    parts: tuple[str, ...], methods: tuple[str, ...], sizes: tuple[float, ...], seeds: tuple[int, ...]
) -> Iterator[Run]:
    """The runs, each once; small sizes come first."""
    choices = itertools.product(sorted(sizes), parts, methods, seeds)
    return iter(
        dict.fromkeys(run for size, part, method, seed in choices for run in PARTS[part](method, size, seed))
    )
