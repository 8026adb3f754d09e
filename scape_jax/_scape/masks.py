"""The mask in use, M_{t-1}: put together at the start of a step from the rows that its owners selected in the last one.

It travels as a bitmap, 1 bit an entry, or as indices, 16 or 32 bits a kept entry.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.bits import ones_mask
from pallas_kernels.compact import materialize, row_indices
from scape_jax._core import collectives
from scape_jax._core.kept import Kept, flat_positions, split_rows
from scape_jax._core.layout import INDEX16_MAX_ROW, LeafLayout, grouped
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.types import Step

Gather = Callable[[Step, str], list[Kept]]


def index_dtype(layouts: Sequence[LeafLayout]) -> Any:
    """16 bits hold a column of a row of up to 65536 entries."""
    widest = max((lay.row for lay in layouts if lay.sparse), default=0)
    return jnp.uint16 if widest <= INDEX16_MAX_ROW else jnp.uint32


def own_mask_bytes(layouts: Sequence[LeafLayout], codec: str, density: float) -> int:
    """Bytes that one worker puts into the all-gather of masks."""
    sparse = [lay for lay in layouts if lay.sparse]
    if codec == "bitmap":
        return sum(lay.owned_rows * lay.row_words * 4 for lay in sparse)
    width = jnp.dtype(index_dtype(layouts)).itemsize
    return sum(lay.owned_rows * lay.kept(density)[0] * width for lay in sparse)


def resolved_codec(opts: ScapeOptions, layouts: Sequence[LeafLayout]) -> str:
    """The codec asked for; "auto" takes the cheaper one at the final density."""
    if opts.codec != "auto":
        return opts.codec
    sizes = {codec: own_mask_bytes(layouts, codec, opts.density) for codec in ("bitmap", "index")}
    return min(sizes, key=lambda codec: sizes[codec])


def current_masks(step: Step, gather: Gather) -> list[Kept]:
    """M_{t-1} of every sparse leaf at the final density."""
    if not step.sparse:
        return []
    codec = _codec(step)
    if step.opts.mask_every == 1:
        return gather(step, codec)
    return _gather_if_fresh(step, codec, gather, [leaf.mask for leaf in step.sparse])


def masks_at_level(step: Step, index: int, masks: list[Kept], gather: Gather) -> list[Kept]:
    """M_{t-1} at a level of the density warm-up, from those at the final density."""
    if index == 0:
        return [Kept(ones_mask(leaf.layout.size)) for leaf in step.sparse]
    if index == step.densities.last or _codec(step) == "bitmap":
        return masks
    # The indices gathered for the final density hold only a part of this larger mask: send its bitmap.
    if step.opts.mask_every == 1:
        return gather(step, "bitmap")
    return _gather_if_fresh(step, "bitmap", gather, [kept.words for kept in masks])


def _codec(step: Step) -> str:
    return resolved_codec(step.opts, [leaf.layout for leaf in step.leaves])


def _gather_if_fresh(step: Step, codec: str, gather: Gather, otherwise: list[Any]) -> list[Kept]:
    """Gathers if the last step selected a mask; else `otherwise`, packed, stays in use."""

    def packed() -> list[jax.Array]:
        return [kept.packed(leaf.layout) for kept, leaf in zip(gather(step, codec), step.sparse, strict=True)]

    is_fresh = (step.count - 1) % step.opts.mask_every == 0
    return [Kept(words) for words in lax.cond(is_fresh, packed, lambda: otherwise)]


def gather_masks(step: Step, codec: str) -> list[Kept]:
    """The owners' rows from all workers, for all leaves in ONE all-gather."""
    density = step.densities.levels[-1]
    keep = [leaf.layout.kept(density)[0] for leaf in step.sparse]
    if codec == "bitmap":
        own = [leaf.next_mask.reshape(-1) for leaf in step.sparse]
    else:
        dtype = index_dtype([leaf.layout for leaf in step.leaves])
        own = [x.astype(dtype).reshape(-1) for x in own_columns(step, keep)]
    masks = []
    for leaf, rows, k in zip(step.sparse, gather_rows(step, own), keep, strict=True):
        if codec == "bitmap":
            masks.append(Kept(rows[: leaf.layout.mask_words]))
        else:
            columns = rows.reshape(-1, k).astype(jnp.int32)
            masks.append(Kept(at=materialize(flat_positions(columns, leaf.layout, density))))
    return masks


def gather_rows(step: Step, own: list[jax.Array]) -> list[jax.Array]:
    """Gathers something that each worker has for its own rows of each sparse leaf.

    own: what this worker has, (n,) for each leaf.

    Returns:
      For each leaf the arrays of all workers, one after the other, flat.
    """
    gathered = collectives.all_gather(jnp.concatenate(own), step.opts.axis_name)
    if step.after is not None:
        gathered, _ = lax.optimization_barrier((gathered, step.after))
    ends = itertools.accumulate(x.size for x in own)
    return [gathered[:, end - x.size : end].reshape(-1) for x, end in zip(own, ends, strict=True)]


def own_columns(step: Step, keep: list[int]) -> list[jax.Array]:
    """int32 (owned rows, k) of every sparse leaf: which entries of its own rows this worker selected."""
    words = [leaf.next_mask.reshape(-1, leaf.layout.row_words) for leaf in step.sparse]
    columns: list[jax.Array] = []
    for group in grouped([leaf.layout for leaf in step.sparse], [x.size for x in words]):
        of_group = row_indices(jnp.concatenate([words[i] for i in group]), keep[group[0]])
        columns += split_rows(of_group, [words[i].shape[0] for i in group])
    return columns
