"""Tracks the dominant subspaces of each matrix by power iterations on the mean gradient, which cost no traffic.

Arrays hold K matrices of one shape. Their memory, (K, n), has an EMA of a sketch for each side: a thin matrix whose columns
span the estimate of that side's dominant subspace.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.digest import mix_bits
from pallas_kernels._compress import inverse_cholesky
from pallas_kernels._compress.blocks import Blocks, dot, transposed_dot
from pallas_kernels._compress.codes import pad_axis
from scape_jax._compress.layout import Stack
from scape_jax._core.exchange import Implementation

# The sketches are updated in every fourth step, and in each of the first 16.
REFRESH_EVERY, REFRESH_FIRST = 4, 16
DECAY = 0.8  # of the sketches, per update
# Sketches start at 0, since a random basis would carry strong rows into weak ones. A random probe of this weight seeds them.
PROBE = 1e-3
POWER_FLOOR = 1e-4  # relative to the mean power of the basis vectors


class Basis(NamedTuple):
    """Holds nearly orthonormal vectors (K, side, r), and the gradient's relative magnitude along each, (K, 1, r)."""

    vectors: jax.Array
    scales: jax.Array


def hash_to_signs(numbers: jax.Array) -> jax.Array:
    """Hashes each uint32 to +1 or -1 by MurmurHash3's finalizer, which any framework can reproduce."""
    return jnp.where(mix_bits(numbers) >> 31 == 0, np.float32(1), np.float32(-1))


def unpack_sketches(memory: jax.Array, stack: Stack) -> list[jax.Array]:
    """Returns the sketches of the shorter and of the longer side, (K, short, r) and (K, long, s)."""
    pieces = lax.split(memory, [math.prod(shape) for shape in stack.memory], axis=1)
    return [x.reshape(len(memory), *shape) for x, shape in zip(pieces, stack.memory, strict=True)][:2]


def pack_sketches(sketches: Sequence[jax.Array], stack: Stack) -> jax.Array:
    """Inverts `unpack_sketches`."""
    unused = jnp.zeros((len(sketches[0]), stack.short), jnp.float32)
    return jnp.concatenate([*(lax.collapse(x, 1) for x in sketches), unused], axis=1)


def _inverse_root(x: jax.Array) -> jax.Array:
    return jnp.where(x > 1e-36, 1 / jnp.sqrt(x), 0.0)


def orthonormalize(sketches: Sequence[jax.Array], implementation: Implementation) -> list[Basis]:
    """Orthonormalizes all sketches of a model by shifted Cholesky QR, with their small Gram matrices in one batch."""
    if not sketches:
        return []
    max_rank = max(x.shape[2] for x in sketches)
    gram = jnp.concatenate(
        [pad_axis(pad_axis(transposed_dot(x, x), 1, max_rank), 2, max_rank) for x in sketches]
    )
    # With columns of norm 1, the sketch is Q R, and `inverse` is the inverse of R's transpose.
    squares = jnp.diagonal(gram, axis1=1, axis2=2)[:, None]
    inverse_norms = _inverse_root(squares)
    inverse = inverse_cholesky(gram * inverse_norms * inverse_norms.mT, implementation=implementation)
    power = squares * inverse_norms / jnp.diagonal(inverse, axis1=1, axis2=2)[:, None]  # the diagonal of R
    # A vector's scale is the root of its power over the mean power in its sketch.
    counts = [len(x) for x in sketches]
    ranks = np.repeat(np.array([x.shape[2] for x in sketches], np.float32), counts)[:, None, None]
    scales = jnp.sqrt(power * ranks / (power.sum(2, keepdims=True) + 1e-30) + POWER_FLOOR)
    pieces = zip(sketches, lax.split(inverse * inverse_norms, counts), lax.split(scales, counts), strict=True)
    bases = []
    for sketch, transform, scale in pieces:
        rank = sketch.shape[2]
        bases.append(Basis(dot(sketch, transform[:, :rank, :rank].mT), scale[..., :rank]))
    return bases


def is_refresh_step(count: jax.Array) -> jax.Array:
    return (count < REFRESH_FIRST) | (count % REFRESH_EVERY == 0)


def refresh_sketches(
    sketches: Sequence[jax.Array], mean: jax.Array, a: jax.Array, b: jax.Array, v: jax.Array, blocks: Blocks
) -> list[jax.Array]:
    """Adds one power iteration on `mean`, whose low-rank part is a v^T + u b^T, to each sketch."""
    # The gradient is normalized, so that a spike does not dominate the EMA.
    inverse_norm = _inverse_root(jnp.nansum(jnp.square(mean), (1, 2), keepdims=True))

    def with_probe(factor: jax.Array) -> jax.Array:
        _, side, rank = factor.shape
        signs = hash_to_signs(jnp.arange(side * rank, dtype=jnp.uint32)).reshape(1, side, rank)
        return factor * inverse_norm + PROBE / math.sqrt(side) * signs

    b = with_probe(b)
    along_rows, along_columns = blocks.project(mean, b, with_probe(a))
    updates = along_columns, along_rows - dot(a, dot(b.mT, v).mT)
    return [DECAY * x + jnp.nan_to_num(y * inverse_norm) for x, y in zip(sketches, updates, strict=True)]
