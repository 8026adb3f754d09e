"""Decomposes matrices into a low-rank part and a rotated remainder, reconstructs them, and tracks their subspaces.

`scape_jax.plain.compress_step` has the equations. Arrays hold K matrices of one shape, as (K, long, short). Their memory,
(K, n), is an EMA of two power-iteration sketches and of the remainder's power in each column.
"""

import functools
import itertools
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels.low_rank import Coded, join_tiles, split_tiles
from pallas_kernels.low_rank.reference import dot
from scape_jax._compress.layout import FACTOR_BITS, Stack

DECAY = 0.95  # of the EMAs that all workers share
# The weight of the old basis in a sketch, which keeps it in place where the gradient is zero.
INERTIA = 1e-6
LOW_RANK_FLOOR, COLUMN_FLOOR = 1e-4, 1e-2  # relative to the mean power
_TINY = 1e-18
_CPU_CACHE_ENTRIES = 1 << 20


class Subspace(NamedTuple):
    """Holds the bases and scales of one step, which all workers derive from their replicated memory.

    Attributes:
      v, u: the orthonormal right and left bases, (K, short, r) and (K, long, s).
      scales: (K, 1, r) and (K, 1, s), the typical magnitude of the gradient along each basis vector.
      column_scales: (K, 1, short), the typical magnitude of each column of the remainder, times this step's signs.
    """

    v: jax.Array
    u: jax.Array
    scales: tuple[jax.Array, jax.Array]
    column_scales: jax.Array


def hash_to_signs(numbers: jax.Array) -> jax.Array:
    """Hashes each uint32 to +1 or -1 by MurmurHash3's finalizer, which any framework can reproduce."""
    x = (numbers ^ numbers >> 16) * np.uint32(0x85EBCA6B)
    x = (x ^ x >> 13) * np.uint32(0xC2B2AE35)
    return jnp.where(x >> 31 == 0, np.float32(1), np.float32(-1))


def init_memory(stack: Stack) -> jax.Array:
    """Returns random sketches and uniform column powers, small enough that the first gradient outweighs them."""
    sketches = [hash_to_signs(jnp.arange(side * rank, dtype=jnp.uint32)) for side, rank in stack.memory[:2]]
    return jnp.tile(INERTIA * jnp.concatenate([*sketches, jnp.ones(stack.short, jnp.float32)]), stack.count)


def _unpack_sketches(memory: jax.Array, stack: Stack) -> list[jax.Array]:
    pieces = lax.split(memory, [math.prod(shape) for shape in stack.memory], axis=1)
    return [x.reshape(len(memory), *shape) for x, shape in zip(pieces, stack.memory, strict=True)]


def _relative_rms(power: jax.Array, floor: float) -> jax.Array:
    return jnp.sqrt(power / power.mean(-1, keepdims=True) + floor)


def _orthonormalize(sketch: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Orthonormalizes the columns of each sketch by Gram-Schmidt, and returns the basis and its scales.

    LAPACK's result depends on a host's processor, and jaxlib's batched QR can deadlock with XLA's thread pool.
    """
    if not sketch.size:
        return sketch, sketch[:, :1]
    rows = sketch.mT

    def orthonormalize_row(j: jax.Array, q: jax.Array) -> jax.Array:
        row = lax.dynamic_slice_in_dim(rows, j, 1, axis=1)
        for _ in range(2):  # the second pass restores the orthogonality lost to rounding errors
            row -= dot(dot(row, q.mT), q)
        length = jnp.linalg.norm(row, axis=2, keepdims=True)
        return lax.dynamic_update_slice_in_dim(q, row / jnp.maximum(length, _TINY), j, axis=1)

    q = lax.fori_loop(0, rows.shape[1], orthonormalize_row, jnp.zeros_like(rows))
    return q.mT, _relative_rms(jnp.abs((q * rows).sum(2))[:, None], LOW_RANK_FLOOR)


def compute_subspaces(memories: Sequence[jax.Array], count: jax.Array, stack: Stack) -> list[Subspace]:
    """Computes the subspaces of several stacks of one shape together, which saves kernel launches on a GPU."""
    *sketches, power = _unpack_sketches(jnp.concatenate(memories), stack)
    (v, u), sizes = zip(*map(_orthonormalize, sketches), strict=True)
    subspace = Subspace(v, u, sizes, _relative_rms(power.mT, COLUMN_FLOOR) * column_signs(count, stack))
    ends = itertools.pairwise(itertools.accumulate(map(len, memories), initial=0))
    return [jax.tree.map(operator.itemgetter(slice(*pair)), subspace) for pair in ends]


def column_signs(count: jax.Array, stack: Stack) -> jax.Array:
    """Returns this step's random column signs. With a fixed rotation, a constant gradient's residual can grow large."""
    first = count.astype(jnp.uint32) * np.uint32(stack.short)
    return hash_to_signs(first + jnp.arange(stack.short, dtype=jnp.uint32))[None, None]


def _low_rank_factors(
    row_factors: jax.Array, column_factors: jax.Array, subspace: Subspace
) -> tuple[jax.Array, ...]:
    """Writes A V^T + U B^T as one product, and returns its two factors and the remainder's column scales."""
    left = jnp.concatenate([row_factors, subspace.u], 2)
    right = jnp.concatenate([subspace.v, column_factors], 2)
    return left, right, subspace.column_scales


def decompose(
    x: jax.Array, subspace: Subspace, *, implementation: str | None
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Splits matrices into two normalized low-rank factors and a rotated remainder, and flags nonzero rows and columns."""
    row_factors = dot(x, subspace.v)
    column_factors = dot(subspace.u.mT, x).mT - dot(subspace.v, dot(row_factors.mT, subspace.u))
    remainder, *flags = split_tiles(
        x, *_low_rank_factors(row_factors, column_factors, subspace), implementation=implementation
    )
    return [row_factors / subspace.scales[0], column_factors / subspace.scales[1], remainder], flags


def reconstruct(
    means: list[Coded],
    errors: list[Coded],
    flags: list[jax.Array],
    memory: jax.Array,
    subspace: Subspace,
    **options: Any,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Rebuilds the mean gradient and the local residual from their quantized components, and updates the memory.

    `flags` marks the rows and columns that are nonzero on any worker. The others are set to 0, which is not a quantization
    level. `options` go to `join_tiles`.
    """

    def dequantize_and_join(parts: list[Coded]) -> tuple[jax.Array, ...]:
        a, b = (x.numbers(FACTOR_BITS) * size for x, size in zip(parts, subspace.scales, strict=False))
        return a, b, *join_tiles(*_low_rank_factors(a, b, subspace), *flags, *parts[2], **options)

    residual = dequantize_and_join(errors)[2]
    row_factors, column_factors, mean, squares, power = dequantize_and_join(means)

    # One power iteration for each side. The gradient is normalized, so that a spike does not dominate the EMA.
    inverse = jnp.where(squares > 0, 1 / jnp.sqrt(squares), 0.0)[:, None, None]
    a, b = row_factors * inverse, column_factors * inverse
    # With b here, XLA would merge two products and copy the mean for that.
    overlap = dot(subspace.v.mT, column_factors) * inverse
    v = dot(a.mT, mean).mT * inverse + INERTIA * subspace.v
    u = dot(mean, b) * inverse - dot(a, overlap) + INERTIA * subspace.u
    power = power[:, None] * inverse * inverse + INERTIA / mean.shape[2]
    sketches = jnp.concatenate([lax.collapse(x, 1) for x in (v, u, power)], axis=1)
    return mean, residual, DECAY * memory + sketches


def map_matrices(function: Callable[..., Any], stack: Stack, *arrays: Any) -> Any:
    """Applies `function` to stacked matrices, on a CPU one large matrix at a time so that it stays in the cache."""

    def on_one_matrix(arrays: Any) -> Any:
        return jax.tree.map(lambda x: x[0], function(*jax.tree.map(lambda x: x[None], arrays)))

    if stack.count == 1 or stack.count * stack.long * stack.short < _CPU_CACHE_ENTRIES:
        return function(*arrays)
    return lax.platform_dependent(
        arrays, cpu=functools.partial(lax.map, on_one_matrix), default=lambda arrays: function(*arrays)
    )
