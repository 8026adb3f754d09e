"""Implements the passes of `onebit` in plain JAX. scape_jax/_onebit/optimizer.py has the equations.

Arrays have R rows of B entries, of which k are sent in a step: block number `count` mod B/k. A message is that of
`few_bits.to_bits`. Where `ok` is false the buffers stay as they are, and the message means nothing.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.codecs.few_bits import from_bits, hadamard_transform, to_bits
from _scape_common.typing import Scalar


def encode(
    residual: jax.Array,
    g: jax.Array,
    factor: Scalar,
    decay: Scalar,
    count: jax.Array,
    ok: jax.Array,
    *,
    k: int,
) -> tuple[jax.Array, jax.Array]:
    """Updates the local residual to decay r + H (factor g) minus what is sent, and returns it with the message."""
    accumulated = decay * residual + hadamard_transform(
        jnp.pad(factor * g.reshape(-1), (0, residual.size - g.size)).reshape(residual.shape)
    )
    block = _get_current_block(accumulated, count, k)
    message, sent = to_bits(block)
    return jnp.where(ok, _set_current_block(accumulated, count, block - sent), residual), message


def combine(
    m: jax.Array,
    messages: jax.Array,
    decay: Scalar,
    momentum: Scalar,
    count: jax.Array,
    ok: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Updates an owner's m to decay m + s for the messages' mean s, and returns it with the message of s + momentum m."""
    # Added in a fixed order: XLA may order a reduction differently in another program.
    mean = functools.reduce(jnp.add, [from_bits(x) for x in messages]) / len(messages)
    block = decay * _get_current_block(m, count, mean.shape[1]) + mean
    direction = mean + momentum * block
    message = to_bits(direction)[0]
    return jnp.where(ok, _set_current_block(m, count, block), m), message


def decode(message: jax.Array, count: jax.Array, *, row: int) -> jax.Array:
    """Returns the int8 update sign(H q) for the signs q in the owners' message."""
    q = _to_unit_scale(from_bits(message))
    rows = _set_current_block(jnp.zeros((len(q), row), jnp.float32), count, q.astype(jnp.float32))
    return jnp.sign(hadamard_transform(rows)).astype(jnp.int8)


def _get_current_block(rows: jax.Array, count: jax.Array, k: int) -> jax.Array:
    return lax.dynamic_slice_in_dim(rows, count % (rows.shape[1] // k) * k, k, axis=1)


def _set_current_block(rows: jax.Array, count: jax.Array, block: jax.Array) -> jax.Array:
    k = block.shape[1]
    return lax.dynamic_update_slice_in_dim(rows, block, count % (rows.shape[1] // k) * k, axis=1)


def _to_unit_scale(x: jax.Array) -> jax.Array:
    """Rescales dequantized rows so that their signs are exactly +-1, which makes sums of them exact."""
    # All entries are plus or minus the row's scale, except that the first may have been sent as a number.
    scale = jnp.abs(x[:, 1:2])
    return jnp.where(jnp.abs(x) > scale, x / jnp.maximum(scale, np.finfo(np.float32).tiny), jnp.sign(x))
