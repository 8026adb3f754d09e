"""Other exchanges before an unchanged optimizer, each with at least the bytes of `compress`."""

import functools
import math
import runpy
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import scape_jax
from pallas_kernels.few_bits import hadamard
from scape_jax._compress.layout import Stack, leaf_stacks
from scape_jax._compress.subspace import hash_to_signs
from scripts.bench._lib.processes import ROOT

# The bits of `compress` -> the levels of the plain quantiser, and their best distance on a bell curve, by mean |x|.
_LEVELS = {1: (3, 1.534), 2: (6, 0.919)}


def low_rank(params: Any, workers: int, sent_bytes: int) -> tuple[Any, int]:
    """(PowerSGD on each layer's matrices, its bytes). Its factors are exact, but count as bfloat16."""
    # The examples are no package.
    powersgd = runpy.run_path(str(ROOT / "examples" / "powersgd.py"))["powersgd"]

    def apart(tree: Any) -> Any:
        return jax.tree.map(lambda x: list(x) if x.ndim == 3 else x, tree)

    def sent(rank: int) -> int:
        return powersgd(rank).wire(jax.eval_shape(apart, params), num_workers=workers).total_bytes // 2

    def update(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        means, state = tx.update(apart(grads), state, **extra)
        return jax.tree.map(lambda g, x: jnp.stack(x) if g.ndim == 3 else x, grads, means), state

    rank = next(rank for rank in range(1, 1000) if sent(rank) >= sent_bytes)
    tx = powersgd(rank, "data")
    return optax.GradientTransformationExtraArgs(lambda params: tx.init(apart(params)), update), sent(rank)


class _State(NamedTuple):
    count: jax.Array  # type: ignore[assignment]
    residual: Any
    stats: scape_jax.StepStats

    per_worker = ("residual",)  # type: ignore[misc]


def plain_quantiser(params: Any, workers: int, bits: int) -> tuple[Any, int]:
    """(A quantizer with no low-rank projection and more levels instead, its bytes if no bit of a code is wasted).

    It has a Hadamard rotation, a scale for each row, error feedback on both ways, and the owner's exact rows.
    """
    levels, distance = _LEVELS[bits]

    def rounded(x: jax.Array) -> jax.Array:
        step, middle = distance * jnp.abs(x).mean(-1, keepdims=True), (levels - 1) / 2
        return step * (jnp.clip(jnp.round(x / (step + 1e-30) + middle), 0, levels - 1) - middle)

    def exchanged(count: jax.Array, x: jax.Array, stack: Stack | None) -> tuple[jax.Array, jax.Array]:
        if stack is None:
            return jax.lax.pmean(x, "data"), jnp.zeros_like(x)
        flips = hash_to_signs(jnp.uint32(count * stack.short + jnp.arange(stack.short)))[None, None]
        tall = x.reshape(-1, stack.short, stack.long).mT if stack.is_wide else x.reshape(stack[:3])
        rows = _rotate(tall * flips).reshape(-1, stack.short)
        is_own = (jnp.arange(len(rows)) * workers // len(rows) == jax.lax.axis_index("data"))[:, None]
        sent = jnp.where(is_own, rows, rounded(rows))
        mean = jax.lax.pmean(sent, "data")
        results = rounded(mean), jnp.where(is_own, workers * (mean - rounded(mean)), rows - sent)
        back = [_rotate(y.reshape(stack.count, stack.long, -1)) * flips for y in results]
        mean, residual = ((y.mT if stack.is_wide else y).reshape(x.shape) for y in back)
        return mean, residual

    def step(grads: Any, fields: dict[str, Any], params: Any, count: jax.Array) -> Any:
        unsent, tree = jax.tree.flatten(optax.tree.add(grads, fields["residual"]))
        means, residuals = zip(
            *map(functools.partial(exchanged, count), unsent, leaf_stacks(grads)), strict=True
        )
        return tree.unflatten(means), {"residual": tree.unflatten(residuals)}

    size = 0.0
    for x, stack in zip(jax.tree.leaves(params), leaf_stacks(params), strict=True):
        size += x.size * (math.log2(levels) / 8 + 1 / stack.short if stack else 4)
    sent = round(2 * size * (workers - 1) / workers)
    return scape_jax.make_method(_State, step, lambda *_: sent, axis_name="data"), sent


def _rotate(x: jax.Array) -> jax.Array:
    """Applies a Hadamard rotation to blocks of up to 16 adjacent entries."""
    block = math.gcd(x.shape[-1], 16)
    return jnp.matmul(x.reshape(-1, block), hadamard(block) / math.sqrt(block), precision="highest").reshape(
        x.shape
    )
