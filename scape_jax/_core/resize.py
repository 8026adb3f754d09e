"""Converts an optimizer state to a different number of workers, without losing its error feedback residuals.

The residuals e^1 .. e^W enter the update only through their mean over the workers, so the mean must not change.
From W to W' workers:

    W' > W    e^n as it was for n <= W; the new ones start at mean_n e
    W' < W    e^n + (mean of all W - mean of the first W') for n <= W'

This is done to every field that a state's type lists as `per_worker`. A type that needs something else has a method
`_resize(num_workers, block_size)`, with None for a block size where each owner has one row of a leaf.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.arrays.trees import named_leaves
from _scape_common.checks import check_integer
from _scape_common.typing import OptState, PyTree
from scape_jax._core.exchange import Role, is_communicating_state, role_of
from scape_jax._core.flax_boxes import unbox
from scape_jax._core.layout import BLOCK_SIZE
from scape_jax._core.overlap import OverlapState


def resize_workers(
    opt_state: OptState,
    num_workers: int,
    *,
    block_size: int | Literal["leaf"] = BLOCK_SIZE,
) -> Any:
    """Converts the optimizer state of W workers into one for `num_workers`.

    It communicates nothing by itself; sharded arrays are gathered as needed.

    Args:
      opt_state: an optax state of any nesting, global: fields that differ between workers have a leading axis W.
      num_workers: W', at least 1.
      block_size: as given to `scape`.

    Returns:
      The same tree, with an axis W' in place of W. `mean_n e` of each entry is the old one up to rounding.

    Raises:
      ValueError: num_workers is below 1, the state is from inside a round or one worker's shard, or block_size is "leaf" and
        W' differs from W, on which those rows depend.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.topk(1e-3, 0.5, block_size=32)  # one worker
      >>> state = tx.init({"w": jnp.ones((8, 8))})
      >>> [x.shape for x in jax.tree.leaves(scape_jax.resize_workers(state, 4)) if x.ndim > 2]
      [(4, 8, 8)]
    """
    check_integer("num_workers", num_workers, 1, "One worker is an axis of size 1.")
    row_length = None if block_size == "leaf" else int(block_size)

    def is_state(node: PyTree) -> bool:
        return (
            isinstance(node, OverlapState)
            or is_communicating_state(node)
            or role_of(node) is Role.PREPROCESSOR
        )

    def resize(node: PyTree) -> Any:
        if isinstance(node, OverlapState):
            gradients = jax.tree.map(lambda x: resize_worker_axis(x, num_workers), node.gradients)
            return node._replace(optimizer=resize_workers(node.optimizer, num_workers), gradients=gradients)
        is_exchange_per_worker = is_communicating_state(node) and hasattr(node, "per_worker")
        if not is_exchange_per_worker and role_of(node) is not Role.PREPROCESSOR:
            return node
        _check_global(node)
        if hasattr(node, "_resize"):
            return node._resize(num_workers, row_length)
        per_worker = {name: getattr(node, name) for name in node.per_worker}
        return node._replace(**jax.tree.map(lambda x: resize_worker_axis(x, num_workers), per_worker))

    resized_state = jax.tree.map(resize, unbox(opt_state), is_leaf=is_state)
    return jax.tree.structure(opt_state).unflatten(jax.tree.leaves(resized_state))


def _check_global(node: PyTree) -> None:
    """Raises ValueError unless `node` is a step's global state, with a leading worker axis on its per-worker fields."""
    if np.ndim(node.stats.skipped if is_communicating_state(node) else node.count):
        raise ValueError(
            f"this {type(node).__name__} comes from inside a round, which resize_workers cannot convert. Pass the round's "
            "whole state to gasloc_jax.Round.resize."
        )
    per_worker = named_leaves({name: getattr(node, name) for name in node.per_worker})
    counts = {name: x.shape[0] if np.ndim(x) else 0 for name, x in per_worker}
    if 0 in counts.values() or len(set(counts.values())) > 1:
        raise ValueError(
            f"the field {min(counts, key=counts.__getitem__)!r} of this {type(node).__name__} has no axis of workers. "
            "Pass the state as init of make_train_step made it, not one worker's shard."
        )


def reshard_flat(per_worker: jax.Array, size: int, num_workers: int) -> jax.Array:
    """Repartitions W consecutive shards into `num_workers` shards of `size`, adding or dropping trailing padding."""
    flat = per_worker.reshape(-1)[: size * num_workers]
    return jnp.pad(flat, (0, size * num_workers - flat.size)).reshape(num_workers, size)
