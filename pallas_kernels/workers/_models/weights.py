"""Parts of a batch that count by the weight of their targets: micro-batches, workers, the devices of an island.

The steps of both libraries need it.
"""

from typing import Any

import jax
import jax.numpy as jnp


def share_of(weight: jax.Array, mean: jax.Array) -> jax.Array:
    """weight / mean; 0 if no part has any weight."""
    return jnp.where(mean == 0, 0.0, weight / jnp.where(mean == 0, 1.0, mean))


def weighted(tree: Any, share: jax.Array) -> Any:
    """`share` times each array. A share of 0 gives 0, even if the mean over nothing is NaN."""
    return jax.tree.map(lambda x: jnp.where(share == 0, 0, share * x).astype(x.dtype), tree)
