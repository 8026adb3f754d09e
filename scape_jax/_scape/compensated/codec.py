"""Encodes blocks of values as bytes, in int8 or as they are, and the workers' agreement on them in two bits.

int8 holds the signed square root of a value, in units of one power of two for each block. AdamS scales every entry by
itself, so a small one needs precision too. With the root, only values below 1/30,000 of their block's largest become zero.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

BLOCK = 16
_MANTISSA_BITS = 23
_SQUARES_PER_UNIT = 8064  # a value is below two units, and the root of twice this is just below 127
AGREEMENT_BYTES = BLOCK // 4  # of a block, at two bits an entry
# The four levels include 1, which is the agreement of a single worker.
_LEAST_AGREEMENT, _AGREEMENT_STEP = 0.3, 0.7


def block_bytes(dtype: Any) -> int:
    """Returns the bytes of an encoded block. In int8 the last one is the exponent of its unit."""
    return BLOCK + 1 if dtype == jnp.int8 else BLOCK * jnp.dtype(dtype).itemsize


def encode(blocks: jax.Array, dtype: Any) -> jax.Array:
    """Encodes float32 (..., BLOCK) as uint8 (..., block_bytes)."""
    if dtype != jnp.int8:
        return lax.bitcast_convert_type(blocks.astype(dtype), jnp.uint8).reshape(*blocks.shape[:-1], -1)
    largest = jnp.max(jnp.abs(blocks), axis=-1, keepdims=True)
    exponent = (lax.bitcast_convert_type(largest, jnp.int32) >> _MANTISSA_BITS).astype(jnp.uint8)
    in_units = jnp.where(exponent > 0, blocks / _unit(exponent), 0.0)
    roots = jnp.sign(in_units) * jnp.round(jnp.sqrt(jnp.abs(in_units) * _SQUARES_PER_UNIT))
    return jnp.concatenate([lax.bitcast_convert_type(roots.astype(jnp.int8), jnp.uint8), exponent], axis=-1)


def decode(data: jax.Array, dtype: Any) -> jax.Array:
    """Decodes uint8 (..., block_bytes) to float32 (..., BLOCK)."""
    if dtype != jnp.int8:
        return lax.bitcast_convert_type(data.reshape(*data.shape[:-1], BLOCK, -1), dtype).astype(jnp.float32)
    roots = lax.bitcast_convert_type(data[..., :BLOCK], jnp.int8).astype(jnp.float32)
    return roots * jnp.abs(roots) * (1 / _SQUARES_PER_UNIT) * _unit(data[..., BLOCK:])


def encode_agreement(of_workers: jax.Array) -> jax.Array:
    """Encodes z = |sum of the workers' values| / their norm in two bits, from (W, ..., BLOCK) to uint8 (..., BLOCK / 4)."""
    largest = jnp.max(jnp.abs(of_workers), axis=0, keepdims=True)
    scaled = of_workers / jnp.where(largest > 0, largest, 1.0)  # or the squares could overflow
    z = jnp.abs(scaled.sum(0)) / jnp.sqrt(jnp.maximum(jnp.square(scaled).sum(0), 1.0))
    # Copies of a gradient that `jax.grad` has summed are one sample. Their z of sqrt(W) would lengthen every step.
    z = jnp.where(jnp.all(of_workers == of_workers[:1]), 1.0, z)
    levels = jnp.clip(jnp.round((z - _LEAST_AGREEMENT) / _AGREEMENT_STEP), 0, 3).astype(jnp.uint8)
    a, b, c, d = jnp.split(levels, 4, axis=-1)
    return a | b << 2 | c << 4 | d << 6


def decode_agreement(data: jax.Array) -> jax.Array:
    """Decodes uint8 (..., BLOCK / 4) to float32 (..., BLOCK)."""
    levels = jnp.concatenate([data >> 2 * i & 3 for i in range(4)], axis=-1)
    return _LEAST_AGREEMENT + _AGREEMENT_STEP * levels.astype(jnp.float32)


def _unit(exponent: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(exponent.astype(jnp.int32) << _MANTISSA_BITS, jnp.float32)
