"""One run of the ladder of sizes."""

import dataclasses
import functools
import pathlib
from typing import Any

import optax

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc.config import OptimizerConfig, path_predicate
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.train.optimizers import decay_mask
from scripts.bench._lib import english, loop
from scripts.bench._lib.english import LENGTH, SHAPES, Trainer, model_of

ROUND = 10  # steps of a round of DiLoCo; every run takes its steps in such groups
PASS_TOKENS = 8192  # more than these go through the model in turns, so that one card holds their activations
DENSITY_WARMUP = 0.1
BASE_WIDTH = (
    8  # as in muP, a run's rate is the embedding's, and all other parameters have BASE_WIDTH / width of it
)
NUMBERS = ("steps", "rate", "b1", "b2", "decay", "warmup", "floor", "mu", "outer_rate", "outer_momentum")


@dataclasses.dataclass(frozen=True)
class Run:
    """All that tells runs on one text apart.

    Attributes:
      method: adamw, onebit_d1, onebit_d0.25, lion, diloco or diloco_int1.
      size: a key of SHAPES.
      batch: tokens in a step of all workers together.
      rate: the peak, after the fraction `warmup` of the steps; a cosine leads to the fraction `floor` of it.
      decay: of the matrices, except for the embedding.
      mu: the `momentum` of onebit.
      outer_rate, outer_momentum: of DiLoCo.
      linger: of onebit.
    """

    method: str = "adamw"
    size: float = 0.1
    steps: int = 500
    batch: int = 2048
    workers: int = 8
    rate: float = 0.032
    b1: float = 0.9
    b2: float = 0.95
    decay: float = 0.1
    warmup: float = 0.2
    floor: float = 0.1
    mu: float = 0.3
    outer_rate: float = 0.7
    outer_momentum: float = 0.9
    linger: int = 0
    seed: int = 0

    @property
    def tokens(self) -> int:
        return self.steps * self.batch


def train(text: pathlib.Path, snapshots: pathlib.Path, run: Run) -> dict[str, Any]:
    """See `english.train`."""
    tokens = open_tokens(text / "train.tokens", verify=False)
    model = model_of(run.size, tokens.vocab_size)
    shape = {"global_batch": run.batch // LENGTH, "length": LENGTH, "seed": run.seed}
    groups = lambda done: loop.groups(tokens, run.steps, ROUND, **shape, start_step=ROUND * done)  # noqa: E731
    return english.train(
        _trainer(_program_of(run), model), model, run, _numbers_of(run), groups, text, snapshots
    )


def _program_of(run: Run) -> Run:
    """The run without what its state holds, so that runs which share a program are equal."""
    free: dict[str, Any] = dict.fromkeys((*NUMBERS, "seed"), 0)
    if run.method == "onebit_d0.25":
        del free["steps"]  # the warm-up of the density is compiled
    return dataclasses.replace(run, **free)


def _rule(program: Run, axis_name: str | None, rate: optax.ScalarOrSchedule, numbers: english.Numbers) -> Any:
    """The library's optimizer of a method; DiLoCo's inner one is AdamW."""
    defaults = OptimizerConfig(no_decay=(*OptimizerConfig.no_decay, "embed"))
    common: dict[str, Any] = dict(
        b1=numbers["b1"], b2=numbers["b2"], weight_decay=numbers["decay"], weight_decay_mask=decay_mask(defaults),
        clip_norm=1.0, axis_name=axis_name,
    )  # fmt: skip
    if not program.method.startswith("onebit_d"):
        return (scape_jax.distributed_lion if program.method == "lion" else scape_jax.adamw)(rate, **common)
    return scape_jax.onebit(
        rate,
        float(program.method.removeprefix("onebit_d")),
        momentum=numbers["mu"],
        linger=program.linger,
        block_size=1024,  # shorter than usual, since the smallest parameters would travel whole
        dense=path_predicate(defaults.dense),
        density_warmup_steps=round(DENSITY_WARMUP * program.steps),
        **common,
    )


def _optimizer(program: Run, axis_name: str | None, numbers: english.Numbers) -> Any:
    """The rule with the rates of muP."""
    share = BASE_WIDTH / SHAPES[program.size][0]
    return optax.chain(
        _rule(program, axis_name, english.schedule_of(share * numbers["rate"], numbers), numbers),
        optax.masked(optax.scale(1 / share), lambda params: {name: name == "embed" for name in params}),
    )


def _numbers_of(run: Run) -> dict[str, Any]:
    return {name: getattr(run, name) for name in NUMBERS}


@functools.lru_cache(4)
def _trainer(program: Run, model: models.LlamaConfig) -> Trainer:
    name, _, dtype = program.method.partition("_")
    axis_name = None if name == "diloco" else "data"
    tx = english.holding(_numbers_of(Run()), functools.partial(_optimizer, program, axis_name))
    if name == "diloco":
        exchange = {"topology": gasloc_jax.complete(), "payload_dtype": dtype or None}
        return english.in_rounds(model, tx, program.workers, ROUND, **exchange)
    # Dense AdamW takes the same steps with any number of workers, and one is the quickest.
    workers = 1 if name == "adamw" else program.workers
    passes = max(1, program.batch // workers // PASS_TOKENS)
    rule = _rule(program, "data", 1.0, _numbers_of(Run()))
    sent = rule.wire(models.abstract_params(model), num_workers=program.workers)
    return english.in_steps(model, tx, workers, sent.total_bytes, passes)
