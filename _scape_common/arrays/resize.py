"""Converts per-worker state to a different number of workers, preserving its mean."""

import jax
import jax.numpy as jnp


def resize_worker_axis(x: jax.Array, num_workers: int) -> jax.Array:
    """Resizes the leading worker axis of `x` to `num_workers`, preserving the mean over that axis.

    Added workers get the mean. If workers are dropped, the remaining ones are shifted to the old mean.
    """
    mean = jnp.mean(x, axis=0, keepdims=True, dtype=jnp.float32)
    num_added = num_workers - x.shape[0]
    if num_added >= 0:
        return jnp.concatenate([x, jnp.broadcast_to(mean.astype(x.dtype), (num_added, *x.shape[1:]))])
    remaining = x[:num_workers]
    shift = mean - jnp.mean(remaining, axis=0, keepdims=True, dtype=jnp.float32)
    return (remaining + shift).astype(x.dtype)
