"""Inputs of the passes of onebit for scripts/gpu/check.py, and the bytes that each must move."""

from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels._arg_specs import Call

# Among more entries than these, a rounding would decide some sign or scale of a message.
FEW = 50_000
COUNT = 7


def _whole(key: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Numbers from -2 to 2, so that the sum over a rotated row is exact in any order."""
    return jax.random.randint(key, like.shape, -2, 3).astype(like.dtype)


def _messages(key: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Random bits, with whole numbers as scales and first entries; some of both are zero."""
    keys = jax.random.split(key, 3)

    def number(key: jax.Array, low: int, high: int) -> jax.Array:
        x = jax.random.randint(key, like.shape[:-1], low, high).astype(jnp.float32)
        return jax.lax.bitcast_convert_type(x, jnp.uint32)

    last = number(keys[0], 0, 3) | number(keys[1], -8, 9) >> 16
    return jax.random.bits(keys[2], like.shape, jnp.uint32).at[..., -1].set(last)


def _scalars() -> tuple[jax.Array, ...]:
    return jnp.float32(0.5), jnp.float32(0.25), jnp.int32(COUNT), jnp.bool_(True)


def of_survey(call: Call, key: jax.Array) -> tuple[Any, ...]:
    """So few entries that some rows and columns have none."""
    (g,) = call.arrays
    return (3 * jax.random.bernoulli(key, 1e-3, g.shape).astype(g.dtype),)


def of_encode(call: Call, key: jax.Array) -> tuple[Any, ...]:
    """Small gradients use all bits of their type, which shows whether the rotation loses any."""
    (residual, g, *_), (first, second) = call.arrays, jax.random.split(key)
    gradient = jax.random.normal(second, g.shape, g.dtype) if g.size < FEW else _whole(second, g)
    return _whole(first, residual), gradient, *_scalars()


def of_combine(call: Call, key: jax.Array) -> tuple[Any, ...]:
    first, second = jax.random.split(key)
    return _whole(first, call.arrays[0]), _messages(second, call.arrays[1]), *_scalars()


def of_decode(call: Call, key: jax.Array) -> tuple[Any, ...]:
    return _messages(key, call.arrays[0]), jnp.int32(COUNT)


def moved_survey(call: Call) -> float:
    (g,) = call.arrays
    return g.size * g.dtype.itemsize


def moved_encode(call: Call) -> float:
    residual, g, *_ = call.arrays
    return 8 * residual.size + g.size * g.dtype.itemsize + len(residual) * (call.static["k"] / 8 + 4)


def moved_combine(call: Call) -> float:
    senders, rows, words = call.arrays[1].shape
    return rows * (8 * 32 * (words - 1) + 4 * words * (senders + 1))


def moved_decode(call: Call) -> float:
    """Called alone, it writes a byte for each sign."""
    rows, words = call.arrays[0].shape
    return rows * (4 * words + call.static["row"])
