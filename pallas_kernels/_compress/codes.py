"""Encodes scales in one byte each, and packs codes of a few bits into bytes."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu

SQRT2 = np.float32(2**0.5)
_SQRT2_MANTISSA = SQRT2.view(np.int32) & (2**23 - 1)


def pad_axis(x: jax.Array, axis: int, size: int) -> jax.Array:
    """Appends zeros along an axis until it has this size."""
    if x.shape[axis] == size:
        return x
    return jnp.pad(x, [(0, size - n if i == axis % x.ndim else 0) for i, n in enumerate(x.shape)])


def encode_scale(square: jax.Array) -> jax.Array:
    """Rounds the square root to a power of sqrt(2) in one byte, which is a float32's exponent. Zero and NaN become 0."""
    exponent = lax.bitcast_convert_type(square * SQRT2, jnp.int32) >> 23
    return materialize_on_cpu(jnp.where(square > 0, jnp.minimum(exponent + 1, 255), 0).astype(jnp.uint8))


def decode_scale(byte: jax.Array) -> jax.Array:
    """Returns 2^((byte - 128) / 2), or 0 for 0, with the same bits on every processor."""
    byte = byte.astype(jnp.int32)
    # The exponent is byte // 2 - 64 with float32's bias of 127, and an odd byte has the mantissa of sqrt(2).
    bits = ((byte >> 1) + 63) << 23 | (byte & 1) * _SQRT2_MANTISSA
    return lax.bitcast_convert_type(jnp.where(byte > 0, bits, 0), jnp.float32)


def inverse_scale(byte: jax.Array) -> jax.Array:
    """Returns the reciprocal of `decode_scale`, and 0 for 0."""
    return decode_scale(-byte)


def pack_codes(codes: jax.Array, bits: int, axis: int = -1) -> jax.Array:
    """Packs float32 codes from 0 to 2^bits - 1 into uint8. Those in one byte are far apart, so that this vectorizes."""
    # XLA's saturating conversion does not vectorize on a CPU, so the codes are read from the mantissa.
    codes = lax.bitcast_convert_type(codes + 2.0**23, jnp.int32).astype(jnp.uint8)
    pieces = [x << np.uint8(bits * i) for i, x in enumerate(jnp.split(codes, 8 // bits, axis))]
    return functools.reduce(jnp.bitwise_or, pieces)


def unpack_codes(packed: jax.Array, bits: int, axis: int = -1) -> jax.Array:
    """Returns the uint8 codes that `pack_codes` has packed."""
    axis %= packed.ndim
    shifts = np.arange(0, 8, bits, dtype=np.uint8).reshape([1] * axis + [-1] + [1] * (packed.ndim - axis))
    return lax.collapse((jnp.expand_dims(packed, axis) >> shifts) & np.uint8(2**bits - 1), axis, axis + 2)
