"""Runs a SCAPE step with sharded moments, using CPU kernels for the passes over entire leaves.

The update of a worker's shard, a W-th of each leaf, remains the plain JAX of `backend_sharded.py`.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.finite import any_nonfinite, nonfinite_flag
from _scape_common.typing import Scalar
from pallas_kernels import masked
from pallas_kernels._rows import Rows
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._scape import backend_cpu, backend_sharded
from scape_jax._scape.selection import owned_rows
from scape_jax._scape.types import Backend, Leaf, Passes, Step


def sharded_cpu_backend(scale: Scalar = None) -> Backend:
    """Returns the backend with sharded moments and CPU kernels. `scale` is the factor s of `sharded.py`."""
    return Backend(
        backend_cpu.CPU_BACKEND.gather,
        select,
        functools.partial(make_passes, 1.0 if scale is None else scale),
    )


def select(step: Step, keeps: list[jax.Array], worker: jax.Array) -> list[jax.Array]:
    """Selects the next mask in this worker's rows. The zero padding comes last, and so loses every tie."""

    def select_in_leaf(leaf: Leaf, keep: jax.Array) -> jax.Array:
        score, k = backend_sharded.score(step, leaf, worker), owned_rows(leaf.layout, keep, worker)[1]
        return masked.select_rows(score, k, block=leaf.layout.row)

    return [select_in_leaf(*pair)[None] for pair in zip(step.sparse, keeps, strict=True)]


def make_passes(scale: Scalar, step: Step, index: int, masks: list[LeafMask], selected: list[Any]) -> Passes:
    """Gathers the error-corrected gradients on the masks, and returns the step's exchange and write passes."""
    checks = step.control.nonfinite is None and step.opts.checks_all
    if index == 0:
        flag = any_nonfinite([leaf.g for leaf in step.leaves if checks])
        return backend_sharded.make_passes(scale, _with_nonfinite_flag(step, flag), index, masks, selected)
    step = backend_sharded.with_owned_masks(step, masks)
    rows = [backend_cpu.leaf_rows(step, index, leaf) for leaf in step.sparse]
    taken = [
        backend_cpu.take_kept(step, leaf, _empty_moment_mask(leaf), kept.words, geometry, checks=checks)
        for leaf, kept, geometry in zip(step.sparse, masks, rows, strict=True)
    ]
    _, unsent, squares = zip(*taken, strict=True)
    dense = [jnp.sum(leaf.g * leaf.g)[None] for leaf in step.leaves if checks and not leaf.layout.sparse]
    step = _with_nonfinite_flag(step, nonfinite_flag(jnp.concatenate([*squares, *dense]).sum()))
    owned = backend_sharded.owned_entries(step, index, [*map(_selected_columns, step.sparse, rows)])
    return Passes(
        functools.partial(backend_sharded.reduce_to_owners, step, owned, list(unsent)),
        functools.partial(
            backend_sharded.update_and_gather,
            scale,
            step,
            masks,
            owned,
            functools.partial(_write_sparse_leaf, index),
        ),
    )


def _with_nonfinite_flag(step: Step, flag: jax.Array) -> Step:
    if step.control.nonfinite is not None:
        return step
    return dataclasses.replace(step, control=step.control._replace(nonfinite=flag))


def _empty_moment_mask(leaf: Leaf) -> jax.Array:
    """Returns an all-zero mask of where `h` holds a moment, since in this backend it holds only the residual."""
    return jnp.zeros(leaf.layout.mask_words, jnp.uint32)


def _selected_columns(leaf: Leaf, rows: Rows) -> jax.Array:
    columns = masked.index_rows(
        leaf.next_mask.reshape(-1), leaf.layout.owned_entries, rows.k, block=rows.block
    )
    return jnp.minimum(columns.astype(jnp.int32), rows.block - 1)  # padding indices must be in bounds too


def _write_sparse_leaf(
    index: int, step: Step, i: int, kept: LeafMask, gathered: jax.Array, write: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Applies the gathered values to a sparse leaf, and returns (result, new residual, packed mask)."""
    opts, leaf = step.opts, step.leaves[i]
    rows = backend_cpu.leaf_rows(step, index, leaf)
    new, nothing = gathered.reshape(-1)[: rows.kept], jnp.zeros(rows.kept)
    if leaf.master is None:
        out = backend_cpu.update_params(step, i, kept.words, new.astype(jnp.float32), rows, write)
    else:
        out = masked.replace(step.emit.theta[i], kept.words, new, rows, ok=write)
    rule = {"b1": opts.b1, "finite": opts.drops_nonfinite, "g_scale": step.local_clip}
    h = masked.put(leaf.h, leaf.g, _empty_moment_mask(leaf), kept.words, nothing, rows, ok=write, **rule)
    return out, h, kept.words
