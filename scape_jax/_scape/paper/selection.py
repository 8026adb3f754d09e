"""Selects the published rule's next mask M_t, in which each worker keeps the largest local |mt^n| of its own rows."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.shared_code import share_trace, split
from _scape_common.codecs.bits import pack
from pallas_kernels.compact import is_computed
from pallas_kernels.select import select
from scape_jax._core import collectives
from scape_jax._core.layout import LeafLayout, group_leaves
from scape_jax._scape.paper.types import Leaf, LeafResult, Step


def owned_rows(layout: LeafLayout, keeps: jax.Array, worker: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the indices of a worker's rows and how many entries each keeps, which is 0 for padding rows.

    keeps: int32 (2,), k of a full row and of the last.
    """
    row = worker * layout.owned_rows + jnp.arange(layout.owned_rows, dtype=jnp.int32)
    last = layout.rows - 1
    return row, jnp.where(row < last, keeps[0], jnp.where(row == last, keeps[1], 0))


def next_masks(
    step: Step, select_rows: Callable[[Step, list[jax.Array], jax.Array], list[jax.Array]]
) -> list[jax.Array | None]:
    """Returns each leaf's packed next mask in this worker's rows."""
    if not step.sparse:
        return [None for _ in step.leaves]
    worker, levels = collectives.worker_index(step.opts.axis_name), step.densities.levels
    next_level = step.densities.index_after(step.count + 1)
    # Leaves with equal counts share one array, and so the kernels that read it.
    at_level = functools.cache(lambda table: jnp.array(table, jnp.int32)[next_level])
    keeps = [at_level(tuple(leaf.layout.count_kept(d)[:2] for d in levels)) for leaf in step.sparse]
    rows = iter(select_rows(step, keeps, worker))
    return [next(rows) if leaf.layout.sparse else None for leaf in step.leaves]


def with_next_masks(
    step: Step, written: list[LeafResult], selected: list[Any], ok: jax.Array
) -> list[LeafResult]:
    """Adds the selected rows to the buffers of the sparse leaves that lack them; the old ones if the step is skipped."""
    for leaf, (_, new), rows in zip(step.leaves, written, selected, strict=True):
        if rows is not None and "next_mask" not in new:
            new["next_mask"] = jnp.where(ok, rows, leaf.next_mask)
    return written


def make_selector(
    score: Callable[[Step, Leaf, jax.Array], jax.Array],
) -> Callable[[Step, list[jax.Array], jax.Array], list[jax.Array]]:
    """Builds a backend's top-k mask selection in plain JAX from a scoring function.

    score: (step, leaf, worker) -> of any sign, flat, for the rows that the worker owns. The largest in magnitude are kept.
    """

    def select_rows(step: Step, keeps: list[jax.Array], worker: jax.Array) -> list[jax.Array]:
        layouts = [leaf.layout for leaf in step.sparse]
        rows: list[jax.Array] = []
        turn, top_k = jnp.ones((), bool), share_trace(lambda *x: pack(select(*x)))
        for group in group_leaves(layouts, [layout.owned_entries for layout in layouts]):
            # One group after the other, so that each uses the memory that the last one has freed.
            delayed_worker = jnp.where(turn, worker, -1)
            per_leaf = [candidates(step, step.sparse[i], keeps[i], delayed_worker) for i in group]
            scores, k, valid = (jnp.concatenate(x) for x in zip(*per_leaf, strict=True))
            words = top_k(scores, k, valid).reshape(scores.shape[0], -1)
            rows += [x.reshape(1, -1) for x in split(words, [layouts[i].owned_rows for i in group])]
            turn = is_computed(words)
        return rows

    def candidates(step: Step, leaf: Leaf, keeps: jax.Array, worker: jax.Array) -> tuple[Any, Any, Any]:
        """Returns the scores (rows, B) of the owned rows, how many to keep in each, and which entries are not padding."""
        lay = leaf.layout
        row, k = owned_rows(lay, keeps, worker)
        valid = row[:, None] * lay.row + jnp.arange(lay.row, dtype=jnp.int32)[None, :] < lay.size
        return score(step, leaf, worker).reshape(lay.owned_rows, lay.row), k, valid

    return select_rows
