"""Converts SCAPE's state to a different number of workers, or of sparse leaves.

Residuals keep their mean. On the mask all workers hold the same first moment, and keep it. The rows of the next mask, and
all else that owners hold, go to their new owners.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.typing import OptState, PyTree
from pallas_kernels.bits import unpack
from scape_jax._core.resize import reshard_flat
from scape_jax._core.state_layout import leaves_or_none, match_leaves


def resize_scape_state(
    state: OptState, num_workers: int, block_size: int | None, *, owners_hold_m: bool
) -> Any:
    """Resizes a SCAPE state to `num_workers`. `block_size` is None if each worker owns one row per leaf."""
    leaves, treedef = jax.tree.flatten(state.h)
    masks = treedef.flatten_up_to(state.mask)

    def resize_buffer(h: jax.Array, mask: jax.Array | None) -> jax.Array:
        if mask is None:  # a dense leaf: m alone
            return jnp.broadcast_to(h[:1], (num_workers, *h.shape[1:]))
        if owners_hold_m:
            return resize_worker_axis(h, num_workers)
        holds_m = unpack(mask, h[0].size).reshape(h.shape[1:])
        return jnp.where(holds_m, h[:1], resize_worker_axis(jnp.where(holds_m, 0.0, h), num_workers))

    def reshard_tree(tree: PyTree, unit: int = 1) -> Any:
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

    if hasattr(state, "rotation") and num_workers != leaves[0].shape[0]:
        # With rotating owners, worker n holds shard n + rotation. Resharding needs shard n on worker n.
        in_order = jax.tree.map(lambda rows: jnp.roll(rows, state.rotation, axis=0), state.next_mask)
        state = state._replace(next_mask=in_order, rotation=jnp.zeros_like(state.rotation))
    state = state._replace(
        h=treedef.unflatten([resize_buffer(h, mask) for h, mask in zip(leaves, masks, strict=True)]),
        next_mask=reshard_tree(state.next_mask, unit=32),
    )
    if not owners_hold_m:
        return state
    age = None if state.age is None else reshard_tree(state.age)
    state = state._replace(moment=reshard_tree(state.moment), master=reshard_tree(state.master), age=age)
    if state.second is None:
        return state
    second = [
        jnp.broadcast_to(v[:1], (num_workers, *v.shape[1:])) if mask is None else reshard(v, h[0].size, 1)
        for v, mask, h in zip(treedef.flatten_up_to(state.second), masks, leaves, strict=True)
    ]
    return state._replace(second=treedef.unflatten(second))


def convert_scape_state(state: Any, like: Any) -> Any:
    """Converts the buffers of leaves that were dense and are sparse in `like`, or the reverse.

    A dense leaf's moment becomes its residual, as that of any entry does that leaves the mask. A sparse leaf's mean residual
    becomes its moment. Master weights begin as zeros, and so take the values of the working copy.
    """
    (leaves, treedef), old_masks, new_masks = (
        jax.tree.flatten(state.h),
        leaves_or_none(state.mask),
        leaves_or_none(like.mask),
    )
    if not len(leaves) == len(old_masks) == len(new_masks):
        return state
    turns_dense = [x is not None and y is None for x, y in zip(old_masks, new_masks, strict=True)]
    if any(turns_dense) and jax.tree.leaves(getattr(state, "master", None)):
        raise ValueError(
            "with sharded=True, a leaf that is now sent densely would lose its float32 master weights. Keep the density "
            "below 1 and `dense` as it was, or pass the earlier step's weights(params, opt_state) to this step's init."
        )
    h = [
        jnp.zeros_like(x) + x.mean(0, keepdims=True) if turns else x
        for x, turns in zip(leaves, turns_dense, strict=True)
    ]
    fields = [name for name in ("mask", "next_mask", "age", "moment", "master") if name in state._fields]
    return match_leaves(state._replace(h=treedef.unflatten(h)), like, fields)
