"""Converts SCAPE's state to a different number of workers, or of sparse leaves.

Residuals keep their mean. On the mask all workers hold the same first moment, and keep it. The rows of the next mask, and
all else that owners hold, go to their new owners. The buffer h holds the moment where the last step sent an entry, and else
the residual.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.codecs.bits import unpack
from _scape_common.typing import OptState, PyTree
from scape_jax._core.resize import reshard_flat
from scape_jax._core.state_layout import leaves_or_none, match_leaves


def resize_scape_state(state: OptState, num_workers: int, block_size: int | None) -> Any:
    """Resizes a SCAPE state to `num_workers`. `block_size` is None if each worker owns one row per leaf."""
    leaves, treedef = jax.tree.flatten(state.h)

    def resize_buffer(h: jax.Array, holds_m: jax.Array | bool) -> jax.Array:
        # Where h holds the moment, all workers have the same, and elsewhere residuals whose mean must stay.
        # With sharded moments, the shared entries are zeros.
        return jnp.where(holds_m, h[:1], resize_worker_axis(jnp.where(holds_m, 0.0, h), num_workers))

    def reshard_tree(tree: PyTree, unit: int) -> Any:
        """Reshards the owners' arrays, which have one element per `unit` entries, for the new workers."""
        pairs = zip(treedef.flatten_up_to(tree), leaves, strict=True)
        return treedef.unflatten([None if x is None else reshard(x, h[0].size, unit) for x, h in pairs])

    def reshard(shards: jax.Array, size: int, unit: int) -> jax.Array:
        if num_workers == shards.shape[0]:
            return shards
        if block_size is None:
            raise ValueError(
                f"a state with block_size='leaf' cannot be resized from {shards.shape[0]} to {num_workers} workers, since "
                "its rows depend on their number. Keep the number of workers, or start a new optimizer state from the "
                "parameters."
            )
        owned_rows = math.ceil(math.ceil(size / block_size) / num_workers)
        return reshard_flat(shards, owned_rows * (block_size // unit), num_workers)

    h = [resize_buffer(*pair) for pair in zip(leaves, last_sent(state), strict=True)]
    units = {"next_mask": 32, "moment": 1, "master": 1}  # entries per element
    shards = {
        name: reshard_tree(getattr(state, name), units[name]) for name in units if name in state._fields
    }
    return state._replace(h=treedef.unflatten(h), **shards)


def last_sent(state: OptState) -> list[Any]:
    """Returns for each leaf where the last step sent it, as a bool array of its shape. For a dense leaf that is True."""
    leaves, treedef = jax.tree.flatten(state.h)
    if state.age is not None:
        return [True if age is None else age == 0 for age in treedef.flatten_up_to(state.age)]
    pairs = zip(leaves, treedef.flatten_up_to(state.mask), strict=True)
    return [True if mask is None else unpack(mask, h[0].size).reshape(h.shape[1:]) for h, mask in pairs]


def convert_scape_state(state: Any, like: Any) -> Any:
    """Converts the buffers of leaves that were dense and are sparse in `like`, or the reverse.

    A leaf that turns sparse keeps its moment, like any entry that leaves the mask. A leaf that turns dense takes the
    workers' mean residual as its moment. New master weights are zeros, which the next step replaces: wherever a master
    differs from the working copy, `decay_factor.follow_copy` takes the copy's value.
    """
    leaves, treedef = jax.tree.flatten(state.h)
    old_masks, new_masks = leaves_or_none(state.mask), leaves_or_none(like.mask)
    if not len(leaves) == len(old_masks) == len(new_masks):  # the state is that of another model
        return state
    turns_dense = [x is not None and y is None for x, y in zip(old_masks, new_masks, strict=True)]
    if any(turns_dense) and jax.tree.leaves(getattr(state, "master", None)):
        raise ValueError(
            "with sharded=True, a leaf that is now sent densely would lose its float32 master weights. Keep the density "
            "below 1 and `dense` as it was, or pass the earlier step's weights(params, opt_state) to this step's init."
        )
    h = [_mean_on_all_workers(x) if turns else x for x, turns in zip(leaves, turns_dense, strict=True)]
    # These exist only for sparse leaves. `match_leaves` drops them, or adds them as zeros.
    fields = [name for name in ("mask", "next_mask", "age", "moment", "master") if name in state._fields]
    return match_leaves(state._replace(h=treedef.unflatten(h)), like, fields)


def _mean_on_all_workers(x: jax.Array) -> jax.Array:
    return jnp.zeros_like(x) + x.mean(0, keepdims=True)  # unlike a broadcast, this keeps the sharding of x
