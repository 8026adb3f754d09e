"""Computes checksums of arrays, to compare replicas across devices."""

import jax
import jax.numpy as jnp
from jax import lax

_UINT = {1: jnp.uint8, 2: jnp.uint16, 4: jnp.uint32, 8: jnp.uint32}


def digest(x: jax.Array) -> jax.Array:
    """Returns a uint32 checksum that changes if one bit of `x` changes or two entries are swapped."""
    if x.size == 0:
        return jnp.zeros((), jnp.uint32)
    if x.dtype == jnp.bool_:
        x = x.astype(jnp.uint8)
    bits = lax.bitcast_convert_type(x, _UINT[x.dtype.itemsize]).reshape(-1).astype(jnp.uint32)
    # Each entry is mixed with its index by the finalizer of MurmurHash3. A plain weighted sum would miss some changes of all
    # entries at once, because the low bits of values such as 0.0, 1.0 and 2.0 are all zero.
    x = bits + jnp.arange(bits.size, dtype=jnp.uint32) * jnp.uint32(2654435761)
    return jnp.sum(mix_bits(x), dtype=jnp.uint32)


def mix_bits(x: jax.Array) -> jax.Array:
    """Applies the finalizer of MurmurHash3 to each uint32."""
    x = (x ^ (x >> 16)) * jnp.uint32(0x85EBCA6B)
    x = (x ^ (x >> 13)) * jnp.uint32(0xC2B2AE35)
    return x ^ (x >> 16)
