"""Quantizes rows to 1, 2 or 4 bits per entry, with a one-byte scale for each row.

The quantizer is uniform and symmetric, with 2^b levels. Its step size is a power of sqrt(2), or 0.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels.few_bits import STEPS
from pallas_kernels.low_rank import Coded

# The byte s encodes the step 2^((s - 128) / 2). Outside this range, squares overflow or underflow in float32.
_SCALES = np.array([0, *2.0 ** ((np.arange(1, 256) - 128) / 2)], np.float32)


def quantize(rows: jax.Array, bits: int) -> tuple[jax.Array, jax.Array]:
    """Quantizes float32 rows (..., n) to packed uint8 codes (..., n * bits / 8) and uint8 scales (...).

    With 1 or 2 bits, the step minimizes the squared error for Gaussian entries. A larger step would be unbiased, but would
    inflate Adam's second moment. With 4 bits it uses absmax scaling, since rows may be too short to be Gaussian.
    """
    magnitude = jnp.abs(rows)
    step = magnitude.max(-1) / 7 if bits == 4 else STEPS[bits] * magnitude.mean(-1)
    scale = jnp.clip(jnp.round(2 * jnp.log2(step)) + 128, 0, 255).astype(jnp.uint8)
    step, half = _scale_byte_to_step(scale), 2 ** (bits - 1)
    levels = jnp.clip(jnp.floor(rows * (1 / jnp.maximum(step, _SCALES[1]))), -half, half - 1)
    codes = (levels + half).astype(jnp.uint8)
    # The entries that share a byte are far apart in the row, so that packing vectorizes.
    pieces = [x << np.uint8(bits * i) for i, x in enumerate(jnp.split(codes, 8 // bits, axis=-1))]
    return functools.reduce(jnp.bitwise_or, pieces), scale


def decode_scales(message: tuple[jax.Array, jax.Array]) -> Coded:
    """Pairs a message's codes with their float32 step sizes, which dequantize identically on every worker."""
    codes, scale = message
    return Coded(codes, _scale_byte_to_step(scale))


def _scale_byte_to_step(scale: jax.Array) -> jax.Array:
    return jnp.asarray(_SCALES).at[scale].get(mode="promise_in_bounds")[..., None]
