"""Converts per-worker state to a different number of workers, preserving its mean.

XLA partitions slices, pads and sums of a sharded worker axis so that a device holds a few workers. For a gather or a
concatenation it can put all of them on every device.
"""

import jax
import jax.numpy as jnp


def resize_worker_axis(x: jax.Array, num_workers: int) -> jax.Array:
    """Resizes the leading worker axis of `x` to `num_workers`, preserving the mean over that axis.

    Added workers get the mean. If workers are dropped, the remaining ones are shifted to the old mean.
    """
    if num_workers >= len(x):
        x_padded, mean = _pad_workers(x, 0, num_workers), jnp.mean(x, 0, keepdims=True, dtype=jnp.float32)
        return jnp.where(_is_before(len(x), x_padded), x_padded, mean.astype(x.dtype))
    # The difference of the two means, in one all-reduce.
    weights = jnp.where(_is_before(num_workers, x), num_workers - len(x), num_workers).astype(jnp.float32)
    shift = jnp.sum(weights * x, axis=0, keepdims=True) / (len(x) * num_workers)
    return (x[:num_workers] + shift).astype(x.dtype)


def tile_worker_axis(x: jax.Array, num_workers: int) -> jax.Array:
    """Resizes the leading worker axis of `x` to `num_workers`, giving worker i the values of worker i mod W."""
    filled = min(len(x), num_workers)
    x = _pad_workers(x[:filled], 0, num_workers)
    while filled < num_workers:
        x = jnp.where(_is_before(filled, x), x, _pad_workers(x, filled, num_workers))
        filled *= 2
    return x


def _pad_workers(x: jax.Array, start: int, num_workers: int) -> jax.Array:
    """Returns `num_workers` rows of zeros, with as many of `x` as fit from row `start` on."""
    widths = [(start, num_workers - start - len(x), 0)] + [(0, 0, 0)] * (x.ndim - 1)
    return jax.lax.pad(x, jnp.zeros((), x.dtype), widths)


def _is_before(worker: int, x: jax.Array) -> jax.Array:
    return jnp.arange(len(x)).reshape(-1, *[1] * (x.ndim - 1)) < worker
