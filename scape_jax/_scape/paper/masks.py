"""All-gathers the current mask M_{t-1} at the start of a step, from the rows that their owners selected.

It is sent as a bitmap with 1 bit per entry, or as indices with 16 or 32 bits per kept entry. The density warm-up
has levels, counted by `index` from the dense first step. `leaf.next_mask` has the rows that this worker selected.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.arrays.shared_code import share_trace, split
from _scape_common.codecs.bits import ones_mask
from _scape_common.mesh.axis import assume_replicated
from pallas_kernels.compact import row_indices
from scape_jax._core import collectives
from scape_jax._core.layout import INDEX16_MAX_ROW, LeafLayout, group_leaves
from scape_jax._core.leaf_mask import LeafMask, flat_positions
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.paper.types import Step

Gather = Callable[[Step, str], list[LeafMask]]


def index_dtype(layouts: Sequence[LeafLayout]) -> Any:
    """Returns the dtype of column indices, which is uint16 for rows of up to 65536 entries and else uint32."""
    widest = max((lay.row for lay in layouts if lay.sparse), default=0)
    return jnp.uint16 if widest <= INDEX16_MAX_ROW else jnp.uint32


def local_mask_bytes(layouts: Sequence[LeafLayout], codec: str, density: float) -> int:
    """Returns the bytes that one worker contributes to the all-gather of the masks."""
    sparse = [lay for lay in layouts if lay.sparse]
    if codec == "bitmap":
        return sum(lay.owned_rows * lay.row_words * 4 for lay in sparse)
    width = jnp.dtype(index_dtype(layouts)).itemsize
    return sum(lay.owned_rows * lay.count_kept(density).per_row * width for lay in sparse)


def resolve_codec(opts: ScapeOptions, layouts: Sequence[LeafLayout]) -> str:
    """Returns the mask codec, resolving "auto" to the one that is cheaper at the final density."""
    if opts.codec != "auto":
        return opts.codec
    sizes = {codec: local_mask_bytes(layouts, codec, opts.density) for codec in ("bitmap", "index")}
    return min(sizes, key=lambda codec: sizes[codec])


def current_masks(step: Step, gather: Gather) -> list[LeafMask]:
    """Returns the current mask M_{t-1} of every sparse leaf at the final density."""
    return gather(step, _pick_mask_codec(step)) if step.sparse else []


def masks_at_level(step: Step, index: int, masks: list[LeafMask], gather: Gather) -> list[LeafMask]:
    """Returns the current masks at a level of the density warm-up, given those gathered for the final density."""
    if index == 0:
        return [LeafMask(ones_mask(leaf.layout.size)) for leaf in step.sparse]
    if index == step.densities.last or _pick_mask_codec(step) == "bitmap":
        return masks
    # The indices gathered for the final density hold only a part of this larger mask: send its bitmap.
    return gather(step, "bitmap")


def _pick_mask_codec(step: Step) -> str:
    return resolve_codec(step.opts, [leaf.layout for leaf in step.leaves])


def gather_masks(step: Step, codec: str) -> list[LeafMask]:
    """Gathers the mask rows of all leaves from their owners in a single all-gather."""
    density = step.densities.levels[-1]
    keep = [leaf.layout.count_kept(density).per_row for leaf in step.sparse]
    if codec == "bitmap":
        local = [leaf.next_mask.reshape(-1) for leaf in step.sparse]
    else:
        dtype = index_dtype([leaf.layout for leaf in step.leaves])
        local = [x.astype(dtype).reshape(-1) for x in selected_columns(step, keep)]
    masks = []
    for leaf, rows, k in zip(step.sparse, gather_rows(step, local), keep, strict=True):
        if codec == "bitmap":
            masks.append(LeafMask(rows[: leaf.layout.mask_words]))
        else:
            columns = rows.reshape(-1, k).astype(jnp.int32)
            masks.append(LeafMask(at=materialize(flat_positions(columns, leaf.layout, density))))
    return masks


def gather_rows(step: Step, local: list[jax.Array]) -> list[jax.Array]:
    """All-gathers one local vector per sparse leaf, and returns for each leaf the shards' vectors concatenated."""
    gathered = collectives.all_gather(jnp.concatenate(local), step.opts.axis_name)
    if step.after is not None:
        gathered, _ = lax.optimization_barrier((gathered, step.after))
    return [x.reshape(-1) for x in split(gathered, [x.size for x in local], axis=1)]


def selected_columns(step: Step, keep: list[int]) -> list[jax.Array]:
    """Returns, for each sparse leaf, the column indices (owned rows, k) that this worker selected."""
    words = [leaf.next_mask.reshape(-1, leaf.layout.row_words) for leaf in step.sparse]
    columns: list[jax.Array] = []
    for group in group_leaves([leaf.layout for leaf in step.sparse], [x.size for x in words]):
        group_columns = row_indices(jnp.concatenate([words[i] for i in group]), keep[group[0]])
        columns += split(group_columns, [words[i].shape[0] for i in group])
    return columns


def gather_packed(
    encode: Callable[..., Any], decode: Callable[..., Any], step: Step, codec: str
) -> list[LeafMask]:
    """All-gathers the current masks from their owners, and returns them as packed bits.

    The codec "bitmap" sends the bits. The codec "index" sends the columns of each row's set bits, which `encode` computes
    from the bits and `decode` turns back into them. It is used only at the final density.
    """
    final_density = step.densities.levels[-1]
    keep = [leaf.layout.count_kept(final_density).per_row for leaf in step.sparse]
    local = [leaf.next_mask.reshape(-1) for leaf in step.sparse]
    encode, decode = share_trace(encode), share_trace(decode)
    if codec == "index":
        local = [
            encode(words, leaf.layout.owned_entries, k, block=leaf.layout.row).reshape(-1)
            for leaf, words, k in zip(step.sparse, local, keep, strict=True)
        ]
    masks = []
    for leaf, rows, k in zip(step.sparse, gather_rows(step, local), keep, strict=True):
        lay = leaf.layout
        if codec == "bitmap":
            masks.append(LeafMask(rows[: lay.mask_words]))
            continue
        words = decode(rows.reshape(-1, k)[: lay.rows], lay.size, block=lay.row)
        # `decode` may type its result as varying, although all workers have decoded the same rows.
        masks.append(LeafMask(assume_replicated(words, step.opts.axis_name)))
    return masks
