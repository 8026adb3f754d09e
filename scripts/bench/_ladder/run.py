"""One run of the ladder of sizes. It resumes from its last snapshot, and its rates are state, so tuning compiles nothing."""

import dataclasses
import functools
import hashlib
import pathlib
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc.config import OptimizerConfig, path_predicate
from scape_gasloc.data import eval_batches
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.train._sharing import mesh_for
from scape_gasloc.train.optimizers import decay_mask
from scripts.bench._ladder import remedies
from scripts.bench._lib import loop

# Millions of parameters -> (width, layers), with 1024 token ids. The last two are shapes of recipes, with 32,000 ids.
SHAPES = {
    0.1: (32, 2),
    0.3: (80, 2),
    1.0: (144, 3),
    3.0: (240, 4),
    10.0: (352, 6),
    30.0: (560, 8),
    134.0: (768, 12),
    500.0: (1536, 16),
}
LENGTH = 64
ROUND = 10  # steps of a round of DiLoCo; every run takes its steps in such groups
CURVE = 25  # points of the training loss
VALIDATION_BATCHES = 64  # of 2048 tokens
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

    @property
    def tokens(self) -> int:
        return self.steps * self.batch

    @property
    def key(self) -> str:
        """A name for the run's files."""
        return hashlib.sha256(repr(self).encode()).hexdigest()[:16]


def model_of(size: float, vocabulary: int = 1024) -> models.LlamaConfig:
    """A Llama like those of the recipes: a head of its own, and a feed-forward part of 8/3 of the width."""
    width, layers = SHAPES[size]
    return models.LlamaConfig(
        vocab_size=vocabulary, max_length=LENGTH, n_layers=layers, width=width, n_heads=width // 16,
        ff_width=round(width / 6) * 16, dtype="float32", scan_unroll=layers,
    )  # fmt: skip


def train(text: pathlib.Path, snapshots: pathlib.Path, run: Run) -> dict[str, Any]:
    """Returns the validation losses, the curve of the training loss, and the bytes that a worker sends for a step."""
    tokens = open_tokens(text / "train.tokens", verify=False)
    model = model_of(run.size, tokens.vocab_size)
    trainer = _trainer(_program_of(run), model)
    snapshot = snapshots / f"{run.key}.npz"
    state, before = loop.restored(snapshot, trainer.start(run, models.init_params(model, run.seed)))
    shape = {"global_batch": run.batch // LENGTH, "length": LENGTH, "seed": run.seed}
    groups = loop.groups(tokens, run.steps, ROUND, **shape, start_step=ROUND * len(before))
    state, losses = loop.train(trainer.advance, state, groups, losses=before, snapshot=snapshot)
    result = _validation(text, model)(trainer.params(state))
    snapshot.unlink(missing_ok=True)
    curve = [round(float(part.mean()), 4) for part in np.array_split(losses, min(CURVE, len(losses)))]
    return result | {"curve": curve, "bytes": trainer.bytes_of_a_step}


@functools.cache
def _validation(text: pathlib.Path, model: models.LlamaConfig) -> Callable[[Any], dict[str, float]]:
    """From parameters to the loss, and to that after and at the rarer half of the ids that the validation text has."""
    held_out = open_tokens(text / "validation.tokens", verify=False)
    batches = np.stack([b["tokens"] for b in eval_batches(held_out, 32, LENGTH, VALIDATION_BATCHES)])
    counts = np.bincount(batches.reshape(-1))
    is_rare = (counts <= np.median(counts[counts > 0]))[batches]

    @jax.jit
    def losses_of(params: Any, tokens: jax.Array) -> jax.Array:
        logits = models.apply(model, params, tokens[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])

    def figures(params: Any) -> dict[str, float]:
        params = jax.device_put(jax.device_get(params))
        losses = np.stack([losses_of(params, tokens) for tokens in batches]).astype(np.float64)
        parts = {"loss": losses, "after_rare": losses[is_rare[..., :-1]], "at_rare": losses[is_rare[..., 1:]]}
        return {name: round(float(x.mean()), 5) for name, x in parts.items()}

    return figures


class _Trainer(NamedTuple):
    """Steps or rounds behind one interface."""

    start: Callable[[Run, Any], Any]  # (run, parameters) -> state
    advance: loop.Advance
    params: Callable[[Any], Any]
    bytes_of_a_step: int


def _program_of(run: Run) -> Run:
    """The run without what its state holds, so that runs which share a program are equal."""
    free: dict[str, Any] = dict.fromkeys((*NUMBERS, "outer_rate", "outer_momentum", "seed"), 0)
    if run.method == "onebit_d0.25":
        del free["steps"]  # the warm-up of the density is compiled
    return dataclasses.replace(run, **free | {name: getattr(run, name) > 0 for name in REMEDIES})


@functools.lru_cache(4)
def _trainer(program: Run, model: models.LlamaConfig) -> _Trainer:
    return (_in_rounds if program.method.startswith("diloco") else _in_steps)(program, model)


def _schedule(peak: Any, numbers: dict[str, Any]) -> optax.Schedule:
    """The trainer's warm-up and cosine, for numbers that are traced."""
    warmup, floor = jnp.round(numbers["warmup"] * numbers["steps"]), numbers["floor"]

    def schedule(count: Any) -> jax.Array:
        update = count + 1
        cosine = (1 + jnp.cos(jnp.pi * (update - warmup) / (numbers["steps"] - warmup))) / 2
        return peak * jnp.where(update < warmup, update / warmup, floor + (1 - floor) * cosine)

    return schedule


def _rule(program: Run, axis_name: str | None, rate: optax.ScalarOrSchedule, numbers: dict[str, Any]) -> Any:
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


def _optimizer(program: Run, axis_name: str | None, numbers: dict[str, Any]) -> Any:
    """The rule with the rates of muP, and with the remedies that the run tries."""
    share = numbers["base_width"] / SHAPES[program.size][0]
    rule = _rule(program, axis_name, _schedule(share * numbers["rate"], numbers), numbers)
    if program.agreement:
        rule = remedies.by_agreement(rule, numbers["b1"], numbers["agreement"], "data")
    return optax.chain(
        *([remedies.balanced(numbers["balance"])] if program.balance else []),
        rule,
        optax.masked(optax.scale(1 / share), lambda params: {name: name == "embed" for name in params}),
        *([optax.ema(numbers["smoothing"], debias=False)] if program.smoothing else []),
    )


def _with_numbers(state: Any, numbers: dict[str, Any]) -> Any:
    """`state` with these numbers in every dict that has their names."""
    changed = optax.tree.set(state, **{name: np.float32(value) for name, value in numbers.items()})
    like = lambda x, old: x if x is old else jax.device_put(np.full(old.shape, x), old.sharding)  # noqa: E731
    return jax.tree.map(like, changed, state)


def _numbers_of(run: Run) -> dict[str, Any]:
    return {f"the_{name}": getattr(run, name) for name in NUMBERS}


def _holding_numbers(program: Run, axis_name: str | None) -> optax.GradientTransformationExtraArgs:
    """The optimizer, with the numbers of a run in its state."""

    def of(held: dict[str, Any]) -> Any:
        return _optimizer(program, axis_name, {name: held[f"the_{name}"] for name in NUMBERS})

    def init(params: Any) -> Any:
        held = {name: jnp.float32(value) for name, value in _numbers_of(Run()).items()}
        return held, of(held).init(params)

    def update(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        updates, inner = of(state[0]).update(grads, state[1], params, **extra)
        return updates, (state[0], inner)

    return optax.GradientTransformationExtraArgs(init, update)


def _in_steps(program: Run, model: models.LlamaConfig) -> _Trainer:
    # Dense AdamW takes the same steps with any number of workers, and one is the quickest.
    workers = 1 if program.method == "adamw" else program.workers
    tx = _holding_numbers(program, "data")
    passes = max(1, program.batch // workers // PASS_TOKENS)
    step = scape_jax.make_train_step(
        models.loss_fn(model), tx, mesh_for({"data": workers}), accumulate=passes
    )

    def start(run: Run, params: Any) -> Any:
        return step.place(params), _with_numbers(step.init(params), _numbers_of(run))

    rule = _rule(program, "data", 1.0, dataclasses.asdict(Run()))
    sent = rule.wire(models.abstract_params(model), num_workers=program.workers).total_bytes
    return _Trainer(start, loop.in_steps(step), lambda state: state[0], int(sent))


def _in_rounds(program: Run, model: models.LlamaConfig) -> _Trainer:
    chain = optax.inject_hyperparams(optax.sgd)(0.7, momentum=0.9, nesterov=True)
    outer = gasloc_jax.gasloc(
        outer=chain,
        topology=gasloc_jax.complete(),  # which makes it DiLoCo bit for bit
        axis_name="worker",
        payload_dtype=program.method.partition("_")[2] or None,
    )
    inner = gasloc_jax.make_local_step(models.loss_fn(model), _holding_numbers(program, None))
    round_ = gasloc_jax.make_round(inner, outer, mesh_for({"worker": program.workers}))

    def start(run: Run, params: Any) -> Any:
        of_outer = {"learning_rate": run.outer_rate, "momentum": run.outer_momentum}
        return _with_numbers(round_.init(params), _numbers_of(run) | of_outer)

    return _Trainer(
        start,
        loop.in_rounds(round_),
        round_.mean_params,
        round_.wire_bytes(models.abstract_params(model)) // ROUND,
    )
