"""Rows of numbers in 1, 2 or 4 bits each, with one byte for the scale of a row.

A code says in which of 2^b equal steps a number lies. The size of a step is a power of the root of 2, or 0.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels.few_bits import STEPS
from pallas_kernels.low_rank import Coded

# The byte s stands for 2^((s - 128) / 2). Outside this range squares leave float32.
_SCALES = np.array([0, *2.0 ** ((np.arange(1, 256) - 128) / 2)], np.float32)


def encoded(rows: jax.Array, bits: int) -> tuple[jax.Array, jax.Array]:
    """float32 (..., n) -> (the codes, uint8 (..., n bits / 8); the rows' scales, uint8 (...)).

    With 1 or 2 bits the step has the least squared error for a bell curve. A larger one would be unbiased, but would raise
    Adam's second moment. With 4 bits the steps reach the largest number, since rows may be too short for a bell curve.
    """
    size = jnp.abs(rows)
    step = size.max(-1) / 7 if bits == 4 else STEPS[bits] * size.mean(-1)
    scale = jnp.clip(jnp.round(2 * jnp.log2(step)) + 128, 0, 255).astype(jnp.uint8)
    step, half = _step(scale), 2 ** (bits - 1)
    levels = jnp.clip(jnp.floor(rows * (1 / jnp.maximum(step, _SCALES[1]))), -half, half - 1)
    codes = (levels + half).astype(jnp.uint8)
    # The numbers of a byte lie far apart in the row, so that packing works on whole vectors.
    pieces = [x << np.uint8(bits * i) for i, x in enumerate(jnp.split(codes, 8 // bits, axis=-1))]
    return functools.reduce(jnp.bitwise_or, pieces), scale


def coded(message: tuple[jax.Array, jax.Array]) -> Coded:
    """What a message stands for. All workers get the same bits from it: there is one product, and no sum."""
    codes, scale = message
    return Coded(codes, _step(scale))


def _step(scale: jax.Array) -> jax.Array:
    return jnp.asarray(_SCALES).at[scale].get(mode="promise_in_bounds")[..., None]
