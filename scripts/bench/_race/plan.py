"""The contestants of the race, how each is tuned, and how long each has to train."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, NamedTuple

from scripts.bench._lib import revisions
from scripts.bench._lib.english import on_grid
from scripts.bench._lib.study import Study, rank
from scripts.bench._race.task import DENSITY_WARMUP, Run

OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
# Name -> the share of the speed that each worker's link has. Links with a limit have a round trip of 20 ms.
EVEN, UNEVEN, FREE = "even links", "one slow link", "no limit"
LINKS: dict[str, tuple[float, ...]] = {EVEN: (1, 1, 1, 1), UNEVEN: (1, 1, 1, 0.1), FREE: ()}
SEEDS = (0, 1, 2)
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


class Contestant(NamedTuple):
    """A way to train.

    Attributes:
      label: its name in tables and legends.
      form: flags of our trainer, or else the name of an exchange of torch_worker.py.
      ladders: the settings that tuning moves in turn. Variants after the first start from it, and move only one.
      start: where tuning starts, as changes of the baseline's best run.
      variants: settings that trade bytes for steps, so that only a timing can choose.
    """

    label: str
    form: str
    ladders: tuple[str, ...] = ()
    start: Mapping[str, Any] = MappingProxyType({})
    variants: tuple[dict[str, Any], ...] = ({},)

    @property
    def is_torch(self) -> bool:
        return not self.form.startswith("--")

    def methods(self, optimizer: str) -> set[str]:
        """Returns those of our methods that it uses."""
        if self.is_torch:
            return {"compress"} if self.form == "compress" else set()
        return revisions.of_flags(f"--optimizer.name {optimizer} {self.form}")


def _in_rounds(label: str, form: str, *lengths: int) -> Contestant:
    """Its b2 and weight decay are from whitening.py's search for the best rounds."""
    start = {"outer_rate": 0.7, "outer_momentum": 0.7, "b1": 0.8, "b2": 0.999, "weight_decay": 0.025}
    ladders = ("outer_momentum", "outer_rate", "rate", "embedding_factor", "b1")
    return Contestant(label, form, ladders, start, tuple({"local_steps": x} for x in lengths))


_STEPS = "--mesh.data {workers}"
_ROUNDS = "--mesh.data 1 --mesh.worker {workers} --outer.evaluate_workers False"
BASELINE, BFLOAT16, COMPRESS = "DDP", "DDP, bfloat16", "compress"
PEERS = {
    BFLOAT16: Contestant("DDP in bfloat16", "bfloat16"),
    # At rank 64 it would compress no matrix of this model.
    "DDP, PowerSGD": Contestant(
        "DDP with PowerSGD", "PowerSGD", ("rate",), variants=tuple({"rank": x} for x in (8, 4, 16, 32))
    ),
    # Its delay is left out: torchft drops the steps that are taken meanwhile.
    "torchft's DiLoCo": _in_rounds("torchft's DiLoCo in bfloat16", "DiLoCo", 30, 10, 60),
}
CONTESTANTS = {
    BASELINE: Contestant("DDP", "float32", ("rate", "embedding_factor", "b1", "b2", "weight_decay")),
    **PEERS,
    "DDP, compress": Contestant("DDP with our hook", "compress"),
    # It shows what our trainer takes without compression.
    "bfloat16": Contestant("our all-reduce in bfloat16", f"{_STEPS} --optimizer.payload_dtype bfloat16"),
    COMPRESS: Contestant("`compress`", f"{_STEPS} --optimizer.bits 2"),
    "GASLoC": _in_rounds(
        "GASLoC in `int8`",
        f"{_ROUNDS} --outer.name gasloc --outer.topology exponential --outer.payload_dtype int8",
        10,
        5,
        30,
    ),
    # torchft can send fewer than 16 bits only from GPUs.
    "DiLoCo": _in_rounds(
        "our DiLoCo in `int4`", f"{_ROUNDS} --outer.name diloco --outer.payload_dtype int4", 10, 5, 30
    ),
    # These two are optimizers themselves. They start from docs/choosing.md, and run for both goals.
    "onebit": Contestant(
        "whitened `onebit`",
        f"{_STEPS} --optimizer.whiten True --optimizer.linger 3",
        ("rate",),
        {"optimizer": "onebit", "rate": 0.00566, "embedding_factor": 8.0, "b1": 0.95},
    ),
    "SCAPE": Contestant(
        "whitened SCAPE",
        f"{_STEPS} --optimizer.whiten True --optimizer.density 0.1 --optimizer.density_warmup_fraction {DENSITY_WARMUP}",
        ("rate",),
        {"optimizer": "scape", "rate": 0.0113, "embedding_factor": 8.0, "b1": 0.9},
    ),
}
DEFAULT_CONTESTANTS = tuple(CONTESTANTS)
_RANK_16 = "DDP, PowerSGD of rank 16"  # without the search over ranks
CONTESTANTS[_RANK_16] = PEERS[_RANK_16] = PEERS["DDP, PowerSGD"]._replace(variants=({"rank": 16},))
OVERLAP, DOUBLED = "compress, overlap", "compress, twice the batch"
CONTESTANTS[OVERLAP] = Contestant(
    "`compress` with overlap", f"{CONTESTANTS[COMPRESS].form} --optimizer.overlap True"
)
CONTESTANTS[DOUBLED] = Contestant("`compress` with twice the batch", CONTESTANTS[COMPRESS].form, ("rate",))
# It takes the best settings in int8, untuned.
CONTESTANTS["GASLoC, int4"] = Contestant(
    "GASLoC in `int4`",
    CONTESTANTS["GASLoC"].form.replace("int8", "int4"),
    (),
    {**CONTESTANTS["GASLoC"].start, "outer_momentum": 0.8, "embedding_factor": 16.0, "b1": 0.5},
    ({"local_steps": 10}, {"local_steps": 15}),
)
CONTESTANTS["DiLoCo, plain rotation"] = CONTESTANTS["DiLoCo"]._replace(
    label="our DiLoCo in `int4`, plain rotation",
    form=f"{CONTESTANTS['DiLoCo'].form} --outer.random_signs False",
)
Rules = Mapping[str, Contestant]


def tuned(study: Study[Run], base: Run, name: str, rules: Rules = CONTESTANTS) -> list[Run]:
    """The best run of each of the contestant's variants, with the optimizer and the steps of `base`."""
    contestant = rules[name]
    ladders, (first, *others) = contestant.ladders, contestant.variants
    # A variant needs whole rounds, and two lines of the log to be timed.
    others = [x for x in others if base.steps % (unit := Run("", **x).log_every) == 0 and base.steps > unit]
    start = base if name == BASELINE else tuned(study, base, BASELINE, rules)[0]
    if name == DOUBLED:
        start = replace(start, rows=2 * base.rows, steps=of_length(base, base.steps / 2).steps)
    start = replace(start, contestant=name, **contestant.start, **first)
    best = study.tuned(start, {x: LADDERS[x] for x in ladders})
    return [best, *(study.tuned(replace(best, **x), {y: LADDERS[y] for y in ladders[:1]}) for x in others)]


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
        return rank(study.result(run)) - goal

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
    goal = study.result(tuned(study, base, BASELINE, rules)[0])["loss"]
    return [Entry(x, run) for x in tuned(study, base, name, rules) if (run := shortest(study, x, goal))]
