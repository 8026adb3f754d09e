"""Llamas of several sizes on a text with a vocabulary. A run's rates are part of its state, so tuning compiles nothing."""

import functools
import hashlib
import math
import pathlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc.data import eval_batches
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.train._sharing import mesh_for
from scripts.bench._lib import loop, revisions
from scripts.bench._lib.study import methods_of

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
CURVE = 25  # points of the training loss
VALIDATION_BATCHES = 64  # of 2048 tokens

Numbers = Mapping[str, Any]


def model_of(size: float, vocabulary: int = 1024) -> models.LlamaConfig:
    """A Llama like those of the recipes: a head of its own, and a feed-forward part of 8/3 of the width."""
    width, layers = SHAPES[size]
    return models.LlamaConfig(
        vocab_size=vocabulary, max_length=LENGTH, n_layers=layers, width=width, n_heads=width // 16,
        ff_width=round(width / 6) * 16, dtype="float32", scan_unroll=layers,
    )  # fmt: skip


def on_grid(rate: float) -> float:
    """The nearest power of the root of 2, times 0.001, so that tables share runs."""
    return float(f"{0.001 * 2 ** (round(2 * math.log2(rate / 0.001)) / 2):.3g}")


def key_of(run: Any) -> str:
    """A name for a run's files. It changes with a method's revision, so that no run resumes under another rule."""
    revised = "".join(f"{x}{n}" for x in sorted(methods_of(run)) if (n := revisions.CURRENT[x]) > 1)
    return hashlib.sha256(f"{run!r}{revised}".encode()).hexdigest()[:16]


class Trainer(NamedTuple):
    """Steps or rounds behind one interface."""

    start: Callable[[Any], Any]  # parameters -> state
    advance: loop.Advance
    params: Callable[[Any], Any]
    bytes_of_a_step: int
    share_sent: Callable[[Any], float] = lambda state: 1.0  # of these bytes, where the run decides it


def in_steps(
    model: models.LlamaConfig, tx: Any, workers: int, sent_bytes: int, accumulate: int = 1
) -> Trainer:
    """Workers that exchange along the axis "data" in every step."""
    mesh = mesh_for({"data": workers})
    step = scape_jax.make_train_step(models.loss_fn(model), tx, mesh, accumulate=accumulate)
    start = lambda params: (step.place(params), step.init(params))  # noqa: E731
    return Trainer(start, loop.in_steps(step), lambda state: state[0], int(sent_bytes))


def in_rounds(
    model: models.LlamaConfig, tx: Any, workers: int, local_steps: int, delay: int, gasloc: Callable[..., Any]
) -> Trainer:
    """GASLoC around `tx`, with Nesterov's step by the numbers outer_rate and outer_momentum.

    gasloc: `gasloc_jax.gasloc` with its graph and payload. The complete graph makes it DiLoCo bit for bit.
    """

    def nesterov(numbers: Numbers) -> Any:
        return optax.sgd(numbers["outer_rate"], momentum=numbers["outer_momentum"], nesterov=True)

    outer = holding({"outer_rate": 0.0, "outer_momentum": 0.0}, nesterov)
    round_ = gasloc_jax.make_round(
        gasloc_jax.make_local_step(models.loss_fn(model), tx),
        gasloc(outer, axis_name="worker"),
        mesh_for({"worker": workers}),
        delay=delay,
    )
    sent_bytes = round_.wire_bytes(models.abstract_params(model)) // local_steps
    return Trainer(round_.init, loop.in_rounds(round_), round_.mean_params, sent_bytes)


def train(
    trainer: Trainer,
    model: models.LlamaConfig,
    run: Any,
    numbers: Numbers,
    groups: Callable[[int], Any],
    text: pathlib.Path,
    snapshots: pathlib.Path,
) -> dict[str, Any]:
    """Returns the validation losses, the curve of the training loss, and the bytes that a worker sends for a step.

    numbers: the run's values for `holding`.
    groups: the number of groups of batches that are done -> the others. A run resumes from its last snapshot.
    """
    snapshot = snapshots / f"{key_of(run)}.npz"
    start = with_numbers(trainer.start(models.init_params(model, run.seed)), numbers)
    state, before = loop.restored(snapshot, start)
    state, losses = loop.train(trainer.advance, state, groups(len(before)), losses=before, snapshot=snapshot)
    metrics = _validation(text, model)(trainer.params(state))
    snapshot.unlink(missing_ok=True)
    curve = [round(float(part.mean()), 4) for part in np.array_split(losses, min(CURVE, len(losses)))]
    return metrics | {"curve": curve, "bytes": round(trainer.bytes_of_a_step * trainer.share_sent(state))}


@functools.cache
def _validation(text: pathlib.Path, model: models.LlamaConfig) -> Callable[[Any], dict[str, float]]:
    """Returns a function from parameters to validation losses: overall, after rare tokens and at rare tokens."""
    held_out = open_tokens(text / "validation.tokens", verify=False)
    batches = np.stack([b["tokens"] for b in eval_batches(held_out, 32, LENGTH, VALIDATION_BATCHES)])
    counts = np.bincount(batches.reshape(-1))
    is_rare = (counts <= np.median(counts[counts > 0]))[batches]

    @jax.jit
    def losses_of(params: Any, tokens: jax.Array) -> jax.Array:
        logits = models.apply(model, params, tokens[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])

    def metrics(params: Any) -> dict[str, float]:
        params = jax.device_put(jax.device_get(params))
        losses = np.stack([losses_of(params, tokens) for tokens in batches]).astype(np.float64)
        parts = {"loss": losses, "after_rare": losses[is_rare[..., :-1]], "at_rare": losses[is_rare[..., 1:]]}
        return {name: round(float(x.mean()), 5) for name, x in parts.items()}

    return metrics


def schedule_of(peak: Any, numbers: Numbers) -> optax.Schedule:
    """The trainer's warm-up and cosine, for numbers that are traced."""
    warmup, floor = jnp.round(numbers["warmup"] * numbers["steps"]), numbers["floor"]

    def schedule(count: Any) -> jax.Array:
        update = count + 1
        cosine = (1 + jnp.cos(jnp.pi * (update - warmup) / (numbers["steps"] - warmup))) / 2
        return peak * jnp.where(update < warmup, update / warmup, floor + (1 - floor) * cosine)

    return schedule


def holding(numbers: Numbers, make: Callable[[Numbers], Any]) -> optax.GradientTransformationExtraArgs:
    """The optimizer that `make` builds from numbers, with these in its state."""

    def of(held: Numbers) -> Any:
        return make({name: held[f"the_{name}"] for name in numbers})

    def init(params: Any) -> Any:
        held = {f"the_{name}": jnp.float32(value) for name, value in numbers.items()}
        return held, of(held).init(params)

    def update(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        updates, inner = of(state[0]).update(grads, state[1], params, **extra)
        return updates, (state[0], inner)

    return optax.GradientTransformationExtraArgs(init, update)


def with_numbers(state: Any, numbers: Numbers) -> Any:
    """`state` with other numbers for `holding`."""
    changed = optax.tree.set(state, **{f"the_{name}": np.float32(value) for name, value in numbers.items()})
    like = lambda x, old: x if x is old else jax.device_put(np.full(old.shape, x), old.sharding)  # noqa: E731
    return jax.tree.map(like, changed, state)
