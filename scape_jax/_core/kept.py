"""The mask of one leaf inside a step: packed words, positions of its entries, and access to the values under it.

Source: arXiv 2607.01678, Algorithm 1, M_{t-1}. Large arrays are computed in turn (`in_turn`): positions are stored before
anything gathers by them, and those of one leaf are freed before the next ones are computed.
"""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels.bits import unpack
from pallas_kernels.compact import (
    in_turn,
    is_computed,
    is_scattered,
    mask_from_indices,
    materialize,
    put_kept,
    row_indices,
    word_starts,
)
from scape_jax._core.layout import LeafLayout, grouped


@functools.partial(jax.tree_util.register_dataclass, data_fields=("words", "at", "starts"), meta_fields=())
@dataclasses.dataclass(frozen=True)
class Kept:
    """The mask of one leaf in this step."""

    words: Any = None  # uint32 (words,), packed; None for a dense leaf, and if the mask travelled as indices
    at: Any = None  # int32 (kept,), positions in the flat leaf; None if all entries are kept
    starts: Any = None  # int32 (words,), rank of each word's first entry among the kept ones

    def packed(self, layout: LeafLayout) -> Any:
        """uint32 (words,), or None for a dense leaf."""
        if self.words is None and self.at is not None:
            return mask_from_indices(self.at, layout.mask_words)
        return self.words

    def count(self, layout: LeafLayout) -> int:
        """Number of entries kept."""
        return layout.size if self.at is None else self.at.size

    def take(self, x: jax.Array) -> jax.Array:
        """The kept entries of x, flat."""
        x = x.reshape(-1)
        return x if self.at is None else x.at[self.at].get(mode="promise_in_bounds")

    def put(self, x: jax.Array, values: jax.Array, where: jax.Array) -> jax.Array:
        """x with its kept entries replaced by `values`; unchanged unless `where`."""
        if self.at is None:
            return jnp.where(where, values.reshape(x.shape), x)
        return put_kept(values, self.at, self.words, self.starts, x, where=where)

    def clear(self, x: jax.Array, where: jax.Array) -> jax.Array:
        """x with its kept entries set to 0; unchanged unless `where`."""
        if self.at is None:
            return jnp.where(where, 0.0, x)
        if is_scattered(self.at.size, x.size):
            return self.put(x, jnp.zeros((self.at.size,), x.dtype), where)
        return jnp.where(unpack(self.words, x.size).reshape(x.shape) & where, 0.0, x)

    def add(self, x: jax.Array, values: jax.Array) -> jax.Array:
        """x with `values` added to its kept entries."""
        if self.at is None:
            return x + values.reshape(x.shape)
        return put_kept(values, self.at, self.words, self.starts, x, add=True)


def flat_positions(columns: jax.Array, layout: LeafLayout, density: float) -> jax.Array:
    """int32 (>= R, k) columns of kept entries -> int32 (entries kept,) positions in the flat leaf."""
    start = jnp.arange(layout.rows, dtype=jnp.int32)[:, None] * layout.row
    return (columns[: layout.rows] + start).reshape(-1)[: layout.kept(density)[2]]


def split_rows(x: jax.Array, counts: Sequence[int], axis: int = 0) -> list[jax.Array]:
    """Cuts an array that holds the rows of several leaves along `axis` into one array a leaf."""
    return jnp.split(x, list(itertools.accumulate(counts))[:-1], axis)


def located(
    masks: Sequence[Kept], layouts: Sequence[LeafLayout], density: float, turn: jax.Array
) -> list[Kept]:
    """The masks with positions and ranks, stored before anything gathers by them."""
    complete = list(masks)
    for group in grouped(layouts, [layout.size for layout in layouts]):
        group_layouts, group_masks = [layouts[i] for i in group], [masks[i] for i in group]
        if any(mask.at is None for mask in group_masks):
            positions = functools.partial(_positions, group_layouts, density)
            at, starts = in_turn(turn, positions, group_masks)
            new = [Kept(mask.words, *x) for mask, *x in zip(group_masks, at, starts, strict=True)]
        elif all(is_scattered(lay.kept(density)[2], lay.size) for lay in group_layouts):
            continue  # few entries are written by their positions alone
        else:
            starts = in_turn(turn, functools.partial(_starts, group_layouts, density), group_masks)
            new = [dataclasses.replace(mask, starts=x) for mask, x in zip(group_masks, starts, strict=True)]
        for i, kept in zip(group, new, strict=True):
            complete[i] = kept
    return complete


def _rows_of(masks: Sequence[Kept], layouts: Sequence[LeafLayout]) -> jax.Array:
    """uint32 (rows of all leaves, words of a row)."""
    rows = [
        jnp.pad(kept.packed(lay), (0, lay.rows * lay.row_words - lay.mask_words)).reshape(lay.rows, -1)
        for kept, lay in zip(masks, layouts, strict=True)
    ]
    return jnp.concatenate(rows)


def _starts(layouts: Sequence[LeafLayout], density: float, masks: Sequence[Kept]) -> list[jax.Array]:
    """`Kept.starts` of each leaf."""
    k = layouts[0].kept(density)[0]
    return _starts_of(layouts, k, word_starts(_rows_of(masks, layouts), k))


def _starts_of(layouts: Sequence[LeafLayout], k: int, starts: jax.Array) -> list[jax.Array]:
    by_leaf, first = [], 0
    for lay, rows in zip(layouts, split_rows(starts, [lay.rows for lay in layouts]), strict=True):
        by_leaf.append((rows - first * k).reshape(-1)[: lay.mask_words])
        first += lay.rows
    return by_leaf


def _positions(
    layouts: Sequence[LeafLayout], density: float, masks: Sequence[Kept]
) -> tuple[list[jax.Array], list[jax.Array]]:
    """`Kept.at` and `Kept.starts` of each leaf."""
    k, words = layouts[0].kept(density)[0], _rows_of(masks, layouts)
    starts = word_starts(words, k)
    columns = split_rows(row_indices(words, k, starts), [lay.rows for lay in layouts])
    at = [flat_positions(x, lay, density) for x, lay in zip(columns, layouts, strict=True)]
    return at, _starts_of(layouts, k, starts)


def kept_in_turn(turn: jax.Array, kept: Kept, layout: LeafLayout) -> Kept:
    """The same mask, but anything computed from its positions is computed only once `turn` is known."""
    if kept.at is None:
        return kept
    later = dataclasses.replace(kept, at=jnp.where(turn, kept.at, 0))
    return dataclasses.replace(later, words=later.packed(layout))


def after(results: Any, ok: jax.Array) -> jax.Array:
    """`ok`, but known on a CPU only once `results` are computed, so that what they read can be overwritten in place.

    XLA on a CPU makes a loop for each result, and copies a buffer that one of them writes while another may still read it.
    On a GPU one kernel has all results.
    """

    def on_cpu() -> jax.Array:
        return materialize(functools.reduce(jnp.logical_and, map(is_computed, jax.tree.leaves(results)), ok))

    return jax.lax.platform_dependent(cpu=on_cpu, default=lambda: ok)
