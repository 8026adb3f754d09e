"""Global norms of gradients, and the factor that clips them."""

from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp


def sum_of_squares(arrays: Iterable[jax.Array], copies: Iterable[int] | None = None) -> jax.Array:
    """float32 (). copies: on how many devices of a worker each array lies; each of them counts it."""
    # Flat, so that the order of the sum, and the last bit of the clip factor, is the same for any shape.
    sums: Iterable[jax.Array] = (jnp.sum(jnp.square(x.reshape(-1))) for x in arrays)
    if copies is not None:
        sums = (x / n for x, n in zip(sums, copies, strict=True))
    return sum(sums, jnp.zeros((), jnp.float32))


def clip_factor(grad_norm: jax.Array, clip_norm: Any) -> jax.Array:
    """min(1, clip_norm / norm); 1 for a zero gradient."""
    if clip_norm is None:
        return jnp.ones((), jnp.float32)
    return jnp.where(grad_norm > clip_norm, clip_norm / jnp.where(grad_norm > 0, grad_norm, 1.0), 1.0).astype(
        jnp.float32
    )
