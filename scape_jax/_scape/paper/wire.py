"""Computes in closed form the bytes that a worker sends in a step of the published rule."""

import jax.numpy as jnp

from _scape_common.typing import Params
from scape_jax._core.wire import (
    CONTROL_BYTES,
    WireBytes,
    ring_all_gather_bytes,
    ring_all_reduce_bytes,
    ring_reduce_scatter_bytes,
    step_bytes,
)
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.paper.masks import local_mask_bytes, resolve_codec


def sent_bytes(opts: ScapeOptions, params: Params, *, num_workers: int, step: int | None = None) -> WireBytes:
    """Returns the bytes of values and masks that a worker sends in step number `step`."""
    layouts, _ = opts.layouts(params, num_workers)
    densities = opts.densities
    index = densities.last if step is None else densities.index_after(step - 1)
    density, sparse = densities.levels[index], [lay for lay in layouts if lay.sparse]
    dense = sum(lay.size for lay in layouts if not lay.sparse)
    kept = sum(lay.size if index == 0 else lay.count_kept(density).total for lay in sparse)
    mask_bytes = 0
    if sparse:
        codec = resolve_codec(opts, layouts)
        # The final codec's gather stands outside the choice of level, so that it can overlap with the backward pass; a
        # warm-up level whose mask it cannot hold adds a bitmap.
        mask_bytes = local_mask_bytes(layouts, codec, opts.density)
        if codec == "index" and 0 < index < densities.last:
            mask_bytes += local_mask_bytes(layouts, "bitmap", 1.0)
    itemsize = jnp.dtype(opts.payload_dtype).itemsize
    if not opts.sharded:
        all_reduced = (kept + dense) * itemsize + CONTROL_BYTES
        values = ring_all_reduce_bytes(kept * itemsize, num_workers)
        return step_bytes(
            params,
            num_workers,
            kept + dense,
            all_reduce_operand=all_reduced,
            all_gather_operand=mask_bytes,
            values_bytes=values,
            mask_bytes=ring_all_gather_bytes(mask_bytes, num_workers),
            dense_bytes=ring_all_reduce_bytes(all_reduced, num_workers) - values,
        )
    # The kept entries are reduce-scattered, and new values all-gathered. All shards are padded to one size.
    shard_entries = sum(lay.owned_rows * lay.count_kept(density).per_row for lay in sparse)
    scattered = num_workers * shard_entries * itemsize
    gathered = shard_entries * jnp.dtype(opts.copy_dtype).itemsize
    all_reduced = dense * itemsize + CONTROL_BYTES + 4  # and the squared norm of an owner's rows
    values = ring_reduce_scatter_bytes(scattered, num_workers) + ring_all_gather_bytes(gathered, num_workers)
    return step_bytes(
        params,
        num_workers,
        kept + dense,
        all_reduce_operand=all_reduced,
        all_gather_operand=mask_bytes + gathered,
        values_bytes=values,
        mask_bytes=ring_all_gather_bytes(mask_bytes, num_workers),
        dense_bytes=ring_all_reduce_bytes(all_reduced, num_workers),
        reduce_scatter_operand=scattered,
    )
