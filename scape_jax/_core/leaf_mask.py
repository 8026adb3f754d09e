"""Represents a leaf's sparsity mask as packed bits and indices, and gathers or scatters the values under it.

Source: arXiv 2607.01678, Algorithm 1, M_{t-1}. Large arrays are computed sequentially (`in_turn`): indices are materialized
before any gather uses them, and those of one leaf are freed before the next are computed. `turn` is a flag that only orders
work by data dependency. A mask's `at` are its entries' flat indices, and `starts` counts its entries before each word.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.fusion import materialize
from _scape_common.arrays.shared_code import split
from _scape_common.codecs.bits import unpack
from _scape_common.typing import PyTree
from pallas_kernels.compact import (
    in_turn,
    is_computed,
    is_scattered,
    mask_from_indices,
    put_kept,
    row_indices,
    word_starts,
)
from scape_jax._core.layout import LeafLayout, group_leaves


@functools.partial(jax.tree_util.register_dataclass, data_fields=("words", "at", "starts"), meta_fields=())
@dataclasses.dataclass(frozen=True)
class LeafMask:
    """Holds the sparsity mask of one leaf in the current step."""

    words: Any = None  # uint32 (words,), packed; None for a dense leaf, and if the mask was sent as indices
    at: Any = None  # int32 (kept,), positions in the flat leaf; None if all entries are kept
    starts: Any = None  # int32 (words,), rank of each word's first entry among the kept ones

    def to_words(self, layout: LeafLayout) -> Any:
        """Returns the mask as packed uint32 words, or None for a dense leaf."""
        if self.words is None and self.at is not None:
            return mask_from_indices(self.at, layout.mask_words)
        return self.words

    def count(self, layout: LeafLayout) -> int:
        """Returns the number of entries that the mask keeps."""
        return layout.size if self.at is None else self.at.size

    def take(self, x: jax.Array) -> jax.Array:
        """Gathers the kept entries of `x` into a flat array."""
        x = x.reshape(-1)
        return x if self.at is None else x.at[self.at].get(mode="promise_in_bounds")

    def put(self, x: jax.Array, values: jax.Array, where: jax.Array) -> jax.Array:
        """Replaces the kept entries of `x` by `values` if `where` is true."""
        if self.at is None:
            return jnp.where(where, values.reshape(x.shape), x)
        return put_kept(values, self.at, self.words, self.starts, x, where=where)

    def clear(self, x: jax.Array, where: jax.Array) -> jax.Array:
        """Sets the kept entries of `x` to 0 if `where` is true."""
        if self.at is None:
            return jnp.where(where, 0.0, x)
        if is_scattered(self.at.size, x.size):
            return self.put(x, jnp.zeros((self.at.size,), x.dtype), where)
        return jnp.where(unpack(self.words, x.size).reshape(x.shape) & where, 0.0, x)

    def add(self, x: jax.Array, values: jax.Array) -> jax.Array:
        """Adds `values` to the kept entries of `x`."""
        if self.at is None:
            return x + values.reshape(x.shape)
        return put_kept(values, self.at, self.words, self.starts, x, add=True)


def flat_positions(columns: jax.Array, layout: LeafLayout, density: float) -> jax.Array:
    """Converts the kept entries' column indices (>= R, k) to indices into the flattened leaf."""
    start = jnp.arange(layout.rows, dtype=jnp.int32)[:, None] * layout.row
    return (columns[: layout.rows] + start).reshape(-1)[: layout.count_kept(density).total]


def materialize_indices(
    masks: Sequence[LeafMask], layouts: Sequence[LeafLayout], density: float, turn: jax.Array
) -> list[LeafMask]:
    """Completes the masks with the indices and ranks of their entries, materialized before any gather uses them.

    XLA schedules the work after `turn` has been computed; see `in_turn`.
    """
    complete = list(masks)
    for group in group_leaves(layouts, [layout.size for layout in layouts]):
        group_layouts, group_masks = [layouts[i] for i in group], [masks[i] for i in group]
        if any(mask.at is None for mask in group_masks):
            compute_indices = functools.partial(_indices_and_offsets, group_layouts, density)
            indices, starts = in_turn(turn, compute_indices, group_masks)
            new = [LeafMask(mask.words, *x) for mask, *x in zip(group_masks, indices, starts, strict=True)]
        elif all(is_scattered(lay.count_kept(density).total, lay.size) for lay in group_layouts):
            continue  # few entries are written by their positions alone
        else:
            starts = in_turn(turn, functools.partial(_word_offsets, group_layouts, density), group_masks)
            new = [dataclasses.replace(mask, starts=x) for mask, x in zip(group_masks, starts, strict=True)]
        for i, completed in zip(group, new, strict=True):
            complete[i] = completed
    return complete


def _concatenate_mask_rows(masks: Sequence[LeafMask], layouts: Sequence[LeafLayout]) -> jax.Array:
    """Concatenates the packed masks of several leaves into uint32 (rows of all leaves, words per row)."""
    rows = [
        jnp.pad(kept.to_words(lay), (0, lay.rows * lay.row_words - lay.mask_words)).reshape(lay.rows, -1)
        for kept, lay in zip(masks, layouts, strict=True)
    ]
    return jnp.concatenate(rows)


def _word_offsets(
    layouts: Sequence[LeafLayout], density: float, masks: Sequence[LeafMask]
) -> list[jax.Array]:
    """Returns, for each leaf, the number of kept entries before each word of its mask."""
    k = layouts[0].count_kept(density).per_row
    return _split_offsets_by_leaf(layouts, word_starts(_concatenate_mask_rows(masks, layouts), k))


def _split_offsets_by_leaf(layouts: Sequence[LeafLayout], starts: jax.Array) -> list[jax.Array]:
    """Splits a group's word offsets by leaf, and counts each leaf's from 0."""
    by_leaf = zip(layouts, split(starts, [lay.rows for lay in layouts]), strict=True)
    # The first offset is known, but as a constant it would give each leaf a kernel of its own.
    return [(rows - rows[0, 0]).reshape(-1)[: lay.mask_words] for lay, rows in by_leaf]


def _indices_and_offsets(
    layouts: Sequence[LeafLayout], density: float, masks: Sequence[LeafMask]
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Returns, for each leaf, the flat indices of its kept entries and the number of them before each mask word."""
    k, words = layouts[0].count_kept(density).per_row, _concatenate_mask_rows(masks, layouts)
    starts = word_starts(words, k)
    columns = split(row_indices(words, k, starts), [lay.rows for lay in layouts])
    at = [flat_positions(x, lay, density) for x, lay in zip(columns, layouts, strict=True)]
    return at, _split_offsets_by_leaf(layouts, starts)


def delay_mask(turn: jax.Array, kept: LeafMask, layout: LeafLayout) -> LeafMask:
    """Makes the mask's indices depend on `turn`, so that XLA schedules their consumers after it."""
    if kept.at is None:
        return kept
    later = dataclasses.replace(kept, at=jnp.where(turn, kept.at, 0))
    return dataclasses.replace(later, words=later.to_words(layout))


def depend_on(results: PyTree, ok: jax.Array) -> jax.Array:
    """Returns `ok` with a data dependency on `results` on CPUs, so that their inputs can be overwritten in place.

    XLA on a CPU makes a loop for each result, and copies a buffer that one of them writes while another may still read it.
    On a GPU one kernel has all results.
    """

    def on_cpu() -> jax.Array:
        return materialize(functools.reduce(jnp.logical_and, map(is_computed, jax.tree.leaves(results)), ok))

    return jax.lax.platform_dependent(cpu=on_cpu, default=lambda: ok)
