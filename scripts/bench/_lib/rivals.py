"""Other exchanges before an unchanged optimizer, each with about the bytes of `compress` in two bits."""

import functools
import math
import runpy
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import scape_jax
from _scape_common.codecs.few_bits import hadamard
from scape_jax._compress.layout import Stack, leaf_stacks
from scape_jax._compress.subspace import hash_to_signs
from scripts.bench._lib.processes import ROOT

_LEVELS, _DISTANCE = 6, 0.919  # the best distance of so many levels on a bell curve, in units of the mean |x|


def low_rank(params: Any, workers: int) -> scape_jax.Optimizer:
    """Returns PowerSGD on each layer's matrices. Its factors are exact, but count as bfloat16."""
    # The examples are no package.
    powersgd = runpy.run_path(str(ROOT / "examples" / "powersgd.py"))["powersgd"]

    def unstack(tree: Any) -> Any:
        return jax.tree.map(lambda x: list(x) if x.ndim == 3 else x, tree)

    def sent_bytes(rank: int) -> int:
        return powersgd(rank).wire(jax.eval_shape(unstack, params), num_workers=workers).total_bytes // 2

    def update(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        means, state = tx.update(unstack(grads), state, **extra)
        return jax.tree.map(lambda g, x: jnp.stack(x) if g.ndim == 3 else x, grads, means), state

    ours = scape_jax.wire_bytes(params, num_workers=workers, method="compress").total_bytes
    rank = next(rank for rank in range(1, 1000) if sent_bytes(rank) >= ours)
    tx = powersgd(rank, "data")
    wire = scape_jax.make_method(_State, update, lambda *_: sent_bytes(rank), axis_name="data").wire
    return scape_jax.Optimizer(lambda params: tx.init(unstack(params)), update).with_fields(wire=wire)


class _State(NamedTuple):
    count: jax.Array  # type: ignore[assignment]
    residual: Any
    stats: scape_jax.StepStats

    per_worker = ("residual",)  # type: ignore[misc]


def plain_quantizer(params: Any, workers: int) -> scape_jax.Optimizer:
    """Returns a quantizer with more levels in place of a low-rank projection, counted as if it wasted no bit of a code.

    It has a Hadamard rotation, a scale for each row, error feedback on both ways, and the owner's exact rows.
    """

    def exchange(count: jax.Array, x: jax.Array, stack: Stack | None) -> tuple[jax.Array, jax.Array]:
        if stack is None:
            return jax.lax.pmean(x, "data"), jnp.zeros_like(x)
        flips = hash_to_signs(jnp.uint32(count * stack.short + jnp.arange(stack.short)))[None, None]
        tall = x.reshape(-1, stack.short, stack.long).mT if stack.is_wide else x.reshape(stack[:3])
        rows = _rotate(tall * flips).reshape(-1, stack.short)
        is_own = (jnp.arange(len(rows)) * workers // len(rows) == jax.lax.axis_index("data"))[:, None]
        sent = jnp.where(is_own, rows, _quantize(rows))
        mean = jax.lax.pmean(sent, "data")
        results = _quantize(mean), jnp.where(is_own, workers * (mean - _quantize(mean)), rows - sent)
        back = [_rotate(y.reshape(stack.count, stack.long, -1)) * flips for y in results]
        mean, residual = ((y.mT if stack.is_wide else y).reshape(x.shape) for y in back)
        return mean, residual

    def step(grads: Any, fields: dict[str, Any], params: Any, count: jax.Array) -> Any:
        unsent, tree = jax.tree.flatten(optax.tree.add(grads, fields["residual"]))
        results = map(functools.partial(exchange, count), unsent, leaf_stacks(grads), strict=True)
        means, residuals = zip(*results, strict=True)
        return tree.unflatten(means), {"residual": tree.unflatten(residuals)}

    size = 0.0
    for x, stack in zip(jax.tree.leaves(params), leaf_stacks(params), strict=True):
        size += x.size * (math.log2(_LEVELS) / 8 + 1 / stack.short if stack else 4)
    sent = round(2 * size * (workers - 1) / workers)
    return scape_jax.make_method(_State, step, lambda *_: sent, axis_name="data")


def _quantize(x: jax.Array) -> jax.Array:
    step, middle = _DISTANCE * jnp.abs(x).mean(-1, keepdims=True), (_LEVELS - 1) / 2
    return step * (jnp.clip(jnp.round(x / (step + 1e-30) + middle), 0, _LEVELS - 1) - middle)


def _rotate(x: jax.Array) -> jax.Array:
    """Applies a Hadamard rotation to blocks of up to 16 adjacent entries."""
    block = math.gcd(x.shape[-1], 16)
    rotation = hadamard(block) / math.sqrt(block)
    return jnp.matmul(x.reshape(-1, block), rotation, precision="highest").reshape(x.shape)


RIVALS = {"powersgd": low_rank, "quantizer": plain_quantizer}
