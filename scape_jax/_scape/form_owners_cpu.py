"""The form in which owners update, with the CPU kernels for its passes over whole leaves.

What an owner does to its own rows, a W-th of each leaf, stays the plain JAX of `form_owners.py`.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels import masked
from pallas_kernels._rows import Rows
from pallas_kernels.workers._arrays.finite import any_nonfinite, flag_of_squares
from scape_jax._core.kept import Kept
from scape_jax._scape import form_cpu, form_owners
from scape_jax._scape.selection import owned_rows
from scape_jax._scape.types import Form, Leaf, Passes, Step


def owners_kernels(scale: Any = None) -> Form:
    """See `form_owners.owners_update`."""
    return Form(
        form_cpu.CPU_KERNELS.gather, select, functools.partial(passes, 1.0 if scale is None else scale)
    )


def select(step: Step, keeps: jax.Array, worker: jax.Array) -> list[jax.Array]:
    """See `Form.select`. Zeros fill the last row; they come after its entries, and so lose every tie."""

    def of_leaf(leaf: Leaf, keep: jax.Array) -> jax.Array:
        score, k = form_owners.score(step, leaf, worker), owned_rows(leaf.layout, keep, worker)[1]
        return masked.select_rows(score, k, block=leaf.layout.row)

    return [of_leaf(*pair)[None] for pair in zip(step.sparse, keeps, strict=True)]


def passes(scale: Any, step: Step, index: int, masks: list[Kept], selected: list[Any]) -> Passes:
    """See `Form.passes`."""
    checks = step.control.nonfinite is None and step.opts.checks_all
    if index == 0:
        flag = any_nonfinite([leaf.g for leaf in step.leaves if checks])
        return form_owners.passes(scale, _flagged(step, flag), index, masks, selected)
    rows = [form_cpu.rows_of(step, index, leaf) for leaf in step.sparse]
    taken = [
        masked.take(leaf.h, leaf.g, _no_moment(leaf), kept.words, of_leaf, b1=step.opts.b1, checks=checks)
        for leaf, kept, of_leaf in zip(step.sparse, masks, rows, strict=True)
    ]
    _, unsent, squares = zip(*taken, strict=True)
    dense = [jnp.sum(leaf.g * leaf.g)[None] for leaf in step.leaves if checks and not leaf.layout.sparse]
    step = _flagged(step, flag_of_squares(jnp.concatenate([*squares, *dense]).sum()))
    owned = form_owners.owned_entries(step, index, [*map(_own_columns, step.sparse, rows)])
    return Passes(
        functools.partial(form_owners.exchanged, step, owned, list(unsent)),
        functools.partial(form_owners.written, scale, step, masks, owned, functools.partial(_written, index)),
    )


def _flagged(step: Step, flag: jax.Array) -> Step:
    if step.control.nonfinite is not None:
        return step
    return dataclasses.replace(step, control=step.control._replace(nonfinite=flag))


def _no_moment(leaf: Leaf) -> jax.Array:
    """The mask of the entries on which h holds a moment: here it is all residual."""
    return jnp.zeros(leaf.layout.mask_words, jnp.uint32)


def _own_columns(leaf: Leaf, rows: Rows) -> jax.Array:
    columns = masked.index_rows(
        leaf.next_mask.reshape(-1), leaf.layout.owned_entries, rows.k, block=rows.block
    )
    return jnp.minimum(columns.astype(jnp.int32), rows.block - 1)  # also the filling must lie in its row


def _written(
    index: int, step: Step, i: int, kept: Kept, gathered: jax.Array, write: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """See `form_owners.SparsePass`."""
    opts, leaf = step.opts, step.leaves[i]
    rows = form_cpu.rows_of(step, index, leaf)
    new, nothing = gathered.reshape(-1)[: rows.kept], jnp.zeros(rows.kept)
    if leaf.master is None:
        out = form_cpu.moved(step, i, kept.words, new.astype(jnp.float32), rows, write)
    else:
        out = masked.replace(step.emit.theta[i], kept.words, new, rows, ok=write)
    rule = {"b1": opts.b1, "finite": opts.drops_nonfinite}
    h = masked.put(leaf.h, leaf.g, _no_moment(leaf), kept.words, nothing, rows, ok=write, **rule)
    return out, h, kept.words
