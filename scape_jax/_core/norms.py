"""Computes global gradient norms and clip factors."""

from collections.abc import Iterable

import jax
import jax.numpy as jnp

from _scape_common.typing import Scalar


def sum_of_squares(arrays: Iterable[jax.Array], copies: Iterable[int] | None = None) -> jax.Array:
    """Returns the float32 sum of squares of the arrays, dividing each by its number of replicas, `copies`."""
    # Flat, so that the order of the sum, and the last bit of the clip factor, is the same for any shape.
    sums: Iterable[jax.Array] = (jnp.sum(jnp.square(x.reshape(-1))) for x in arrays)
    if copies is not None:
        sums = (x / n for x, n in zip(sums, copies, strict=True))
    return sum(sums, jnp.zeros((), jnp.float32))


def clip_factor(grad_norm: jax.Array, clip_norm: Scalar) -> jax.Array:
    """Returns min(1, clip_norm / grad_norm), which is 1 for a zero gradient or without clipping."""
    if clip_norm is None:
        return jnp.ones((), jnp.float32)
    nonzero_norm = jnp.where(grad_norm > 0, grad_norm, 1.0)
    return jnp.where(grad_norm > clip_norm, clip_norm / nonzero_norm, 1.0).astype(jnp.float32)
