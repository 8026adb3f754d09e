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
from scripts.bench._ladder import remedies
from scripts.bench._lib import english, loop, revisions
from scripts.bench._lib.english import LENGTH, SHAPES, Trainer, model_of

ROUND = 10  # steps of a round of DiLoCo; every run takes its steps in such groups
PASS_TOKENS = 8192  # more than these go through the model in turns, so that one card holds their activations
DENSITY_WARMUP = 0.1
REMEDIES = ("smoothing", "balance", "agreement")
NUMBERS = ("steps", "rate", "b1", "b2", "decay", "warmup", "floor", "mu", "base_width", *REMEDIES)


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
      block: the `block_size` of onebit, shorter than usual because the smallest leaves would travel whole.
      whole: a further leaf that onebit sends whole and moves by Adam.
      base_width: as in muP, `rate` is the embedding's, and all other parameters have base_width / width of it.
      smoothing: updates are replaced by their moving average with this decay.
      balance, agreement: the powers of two more remedies, see remedies.py; 0 is without them.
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
    block: int = 1024
    whole: str = ""
    base_width: float = 8.0
    smoothing: float = 0.0
    balance: float = 0.0
    agreement: float = 0.0
    seed: int = 0

    def _methods(self) -> set[str]:
        name, _, variant = self.method.partition("_")
        if name == "diloco":
            return {"adamw"} | revisions.of_rounds(name, variant or "float32")
        return {"distributed_lion" if name == "lion" else name}

    @property
    def tokens(self) -> int:
        return self.steps * self.batch


def train(text: pathlib.Path, snapshots: pathlib.Path, run: Run) -> dict[str, Any]:
    """See `english.train`."""
    tokens = open_tokens(text / "train.tokens", verify=False)
    model = model_of(run.size, tokens.vocab_size)
    shape = {"global_batch": run.batch // LENGTH, "length": LENGTH, "seed": run.seed}
    groups = lambda done: loop.groups(tokens, run.steps, ROUND, **shape, start_step=ROUND * done)  # noqa: E731
    numbers = _numbers_of(run)
    if run.method.startswith("diloco"):
        numbers |= {"outer_rate": run.outer_rate, "outer_momentum": run.outer_momentum}
    return english.train(_trainer(_program_of(run), model), model, run, numbers, groups, text, snapshots)


def _program_of(run: Run) -> Run:
    """The run without what its state holds, so that runs which share a program are equal."""
    free: dict[str, Any] = dict.fromkeys((*NUMBERS, "outer_rate", "outer_momentum", "seed"), 0)
    if run.method == "onebit_d0.25":
        del free["steps"]  # the warm-up of the density is compiled
    return dataclasses.replace(run, **free | {name: getattr(run, name) > 0 for name in REMEDIES})


@functools.lru_cache(4)
def _trainer(program: Run, model: models.LlamaConfig) -> Trainer:
    return (_in_rounds if program.method.startswith("diloco") else _in_steps)(program, model)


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
        block_size=program.block,
        dense=path_predicate((*defaults.dense, *program.whole.split())),
        density_warmup_steps=round(DENSITY_WARMUP * program.steps),
        **common,
    )


def _optimizer(program: Run, axis_name: str | None, numbers: english.Numbers) -> Any:
    """The rule with the rates of muP, and with the remedies that the run tries."""
    share = numbers["base_width"] / SHAPES[program.size][0]
    rule = _rule(program, axis_name, english.schedule_of(share * numbers["rate"], numbers), numbers)
    if program.agreement:
        rule = remedies.by_agreement(rule, numbers["b1"], numbers["agreement"], "data")
    return optax.chain(
        *([remedies.balanced(numbers["balance"])] if program.balance else []),
        rule,
        optax.masked(optax.scale(1 / share), lambda params: {name: name == "embed" for name in params}),
        *([optax.ema(numbers["smoothing"], debias=False)] if program.smoothing else []),
    )


def _numbers_of(run: Run) -> dict[str, Any]:
    return {name: getattr(run, name) for name in NUMBERS}


def _holding_numbers(program: Run, axis_name: str | None) -> optax.GradientTransformationExtraArgs:
    return english.holding(_numbers_of(Run()), functools.partial(_optimizer, program, axis_name))


def _in_steps(program: Run, model: models.LlamaConfig) -> Trainer:
    # Dense AdamW takes the same steps with any number of workers, and one is the quickest.
    workers = 1 if program.method == "adamw" else program.workers
    tx = _holding_numbers(program, "data")
    passes = max(1, program.batch // workers // PASS_TOKENS)
    rule = _rule(program, "data", 1.0, dataclasses.asdict(Run()))
    sent = rule.wire(models.abstract_params(model), num_workers=program.workers).total_bytes
    return english.in_steps(model, tx, workers, sent, accumulate=passes)


def _in_rounds(program: Run, model: models.LlamaConfig) -> Trainer:
    payload_dtype = program.method.partition("_")[2] or None
    diloco = functools.partial(gasloc_jax.gasloc, topology=gasloc_jax.complete(), payload_dtype=payload_dtype)
    return english.in_rounds(model, _holding_numbers(program, None), program.workers, ROUND, 0, diloco)
