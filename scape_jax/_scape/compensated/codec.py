"""Encodes blocks of values as bytes, in int8 or as they are.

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


def _unit(exponent: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(exponent.astype(jnp.int32) << _MANTISSA_BITS, jnp.float32)
