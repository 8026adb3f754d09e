"""Splits batches into micro-batches, and weights micro-batches or workers by their number of targets."""

from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.typing import Batch, PyTree


def split_micro_batches(batch: Batch, count: int) -> Any:
    """Reshapes each array to a leading axis of `count` micro-batches, preserving Explicit shardings."""

    def reshape(x: jax.Array) -> jax.Array:
        spec = jax.typeof(x).sharding.spec
        sharding = jax.sharding.PartitionSpec(None, *spec) if any(spec) else None
        return jnp.reshape(x, (count, x.shape[0] // count, *x.shape[1:]), out_sharding=sharding)

    return jax.tree.map(reshape, batch)


def relative_weight(weight: jax.Array, mean: jax.Array) -> jax.Array:
    """Returns weight / mean, or 0 if the mean weight is 0."""
    return jnp.where(mean == 0, 0.0, weight / jnp.where(mean == 0, 1.0, mean))


def scale_by_share(tree: PyTree, share: jax.Array) -> Any:
    """Multiplies each array by `share`. A share of 0 gives 0, even for the NaN mean of an empty batch."""
    return jax.tree.map(lambda x: jnp.where(share == 0, 0, share * x).astype(x.dtype), tree)
