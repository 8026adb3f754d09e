"""Parts of a batch that count by the weight of their targets: micro-batches, workers, the devices of an island.

The steps of both libraries need it.
"""

from typing import Any

import jax
import jax.numpy as jnp


def micro_batches(batch: Any, count: int) -> Any:
    """Each array with an axis of so many micro-batches in front. Rows that are sharded along an Explicit axis stay so."""

    def cut(x: Any) -> jax.Array:
        spec = jax.typeof(x).sharding.spec
        sharding = jax.sharding.PartitionSpec(None, *spec) if any(spec) else None
        return jnp.reshape(x, (count, x.shape[0] // count, *x.shape[1:]), out_sharding=sharding)

    return jax.tree.map(cut, batch)


def share_of(weight: jax.Array, mean: jax.Array) -> jax.Array:
    """weight / mean; 0 if no part has any weight."""
    return jnp.where(mean == 0, 0.0, weight / jnp.where(mean == 0, 1.0, mean))


def weighted(tree: Any, share: jax.Array) -> Any:
    """`share` times each array. A share of 0 gives 0, even if the mean over nothing is NaN."""
    return jax.tree.map(lambda x: jnp.where(share == 0, 0, share * x).astype(x.dtype), tree)
