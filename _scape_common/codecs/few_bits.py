"""Quantizes rows to 1, 2 or 4 bits per entry in a Hadamard basis, in which they are nearly Gaussian.

Source: DRIVE (arXiv 2105.08339) for one bit, with a Hadamard matrix and without its random signs. With b bits a code says in
which of 2^b equal steps an entry lies; the step size has the least squared error for a normal distribution (Max, 1960).

The first rotated entry of a row is its sum over the root of its length. If the entries are nearly equal, it holds nearly
all of the row, and a few bits cannot express it. It is then sent in bfloat16 next to the scale.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.codecs.bits import pack, unpack

# Bits -> size of a step, as a multiple of mean |x|. These lose 36, 12 and 1.2 % of a row's squares.
STEPS = {1: 2.0, 2: 1.248, 4: 0.420}
# The fraction of a row's squared norm above which its first entry is sent as a float.
NEARLY_ALL = 0.9


def hadamard(n: int) -> np.ndarray:
    """Returns the unnormalized Hadamard matrix (n, n) in float32, where n is a power of two."""
    h = np.ones((1, 1), np.float32)
    while len(h) < n:
        h = np.block([[h, h], [h, -h]])
    return h


def hadamard_transform(rows: jax.Array) -> jax.Array:
    """Applies the self-inverse Hadamard transform to float32 rows (R, B), as two small matrix products.

    Sums of signs are exact.
    """
    size = rows.shape[1]
    side = 1 << (size.bit_length() - 1) // 2
    tiles = rows.reshape(-1, size // side, side)
    sums = jnp.einsum(
        "rij,ik,jl->rkl", tiles, hadamard(size // side), hadamard(side), precision=lax.Precision.HIGHEST
    )
    return sums.reshape(rows.shape) / math.sqrt(size)


def to_bits(x: jax.Array, bits: int = 1) -> tuple[jax.Array, jax.Array]:
    """Quantizes float32 rows (R, k), and returns the message and the dequantized values.

    The message, uint32 (R, bits k/32 + 1), holds a plane for each bit, then mean |x| and the first entry of each row in
    bfloat16. That entry is sent as it is if it holds nearly all of the row.
    """
    mean_abs = jnp.mean(jnp.abs(x), axis=1, keepdims=True)
    first, others = x[:, :1], jnp.abs(x[:, 1:])
    first_dominates = jnp.square(first) > NEARLY_ALL * jnp.sum(jnp.square(x), axis=1, keepdims=True)
    scale = _round_to_bfloat16(jnp.where(first_dominates, jnp.mean(others, axis=1, keepdims=True), mean_abs))
    if bits == 1:
        planes, dequantized = [pack(x >= 0)], jnp.where(x >= 0, scale, -scale)
    else:
        step = jnp.maximum(STEPS[bits] * scale, np.finfo(np.float32).tiny)
        code = jnp.clip(jnp.floor(x / step) + 2 ** (bits - 1), 0, 2**bits - 1)
        planes = [pack((code.astype(jnp.uint32) >> i & 1) != 0) for i in range(bits)]
        dequantized = _dequantize(code, scale, bits)
    first = _round_to_bfloat16(jnp.where(first_dominates, first, dequantized[:, :1]))
    # Both are rounded to their upper 16 bits, and so share one word.
    scale_bits, first_bits = (lax.bitcast_convert_type(y, jnp.uint32) for y in (scale, first))
    trailer = scale_bits | (first_bits >> 16)
    return jnp.concatenate([*planes, trailer], axis=1), jnp.concatenate([first, dequantized[:, 1:]], axis=1)


def _round_to_bfloat16(x: jax.Array) -> jax.Array:
    """Rounds to bfloat16, whose 16 bits are the first ones of a float32."""
    return lax.reduce_precision(x, exponent_bits=8, mantissa_bits=7)


def from_bits(message: jax.Array, bits: int = 1) -> jax.Array:
    """Decodes a message: uint32 (..., R, bits k/32 + 1) -> float32 (..., R, k)."""
    trailer = message[..., -1:]
    first = lax.bitcast_convert_type(trailer << 16, jnp.float32)
    scale = lax.bitcast_convert_type(trailer & np.uint32(0xFFFF0000), jnp.float32)
    planes = jnp.split(message[..., :-1], bits, axis=-1)
    code: Any = sum(unpack(x, 32 * x.shape[-1]).astype(jnp.float32) * 2**i for i, x in enumerate(planes))
    values = _dequantize(code, scale, bits)
    return jnp.concatenate([first, values[..., 1:]], axis=-1)


def _dequantize(code: jax.Array, scale: jax.Array, bits: int) -> jax.Array:
    """Returns the value in the middle of the quantization bin `code`."""
    return (code - (2**bits - 1) / 2) * (STEPS[bits] * scale)
