"""Masks, exchange and update of a SCAPE step by CPU kernels: the plain form, with masks that stay packed.

Source: arXiv 2607.01678, Algorithm 1; the passes over whole leaves stand in pallas_kernels/masked.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels import masked
from pallas_kernels._rows import MAX_KERNEL_SIZE, Rows
from pallas_kernels.bits import unpack
from pallas_kernels.workers._arrays.finite import flag_of_squares
from scape_jax._core.kept import Kept
from scape_jax._core.layout import LeafLayout
from scape_jax._core.worker_types import equal_on_workers
from scape_jax._scape import form_xla
from scape_jax._scape.form_gpu import gather_packed, passes_by_xla
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.selection import owned_rows
from scape_jax._scape.types import Emit, Form, Leaf, Passes, Step, Verdict, Written


def takes_cpu_kernels(
    opts: ScapeOptions, emit: Emit, layouts: list[LeafLayout], grads: list[jax.Array]
) -> bool:
    """Whether a step traced here goes through them: if no implementation is named, and they can run."""
    largest = max((layout.size for layout in layouts if layout.sparse), default=0)
    fits = opts.implementation is None and not opts.no_kernel() and 0 < largest <= MAX_KERNEL_SIZE
    return fits and not any(map(jnp.ndim, (emit.eta, *(emit.lam or ())))) and masked.LIBRARY.takes(*grads)


def select(step: Step, keeps: jax.Array, worker: jax.Array) -> list[jax.Array]:
    """See `Form.select`."""

    def of_leaf(leaf: Leaf, keep: jax.Array) -> jax.Array:
        lay, opts = leaf.layout, step.opts
        window = owned_rows(lay, keep, worker)[1], worker * lay.owned_rows
        rows, finite = Rows(lay.size, lay.row), opts.drops_nonfinite
        return masked.select(leaf.h, leaf.g, leaf.mask, *window, rows, b1=opts.b1, finite=finite)

    return [of_leaf(*pair)[None] for pair in zip(step.sparse, keeps, strict=True)]


def passes(step: Step, index: int, masks: list[Kept], selected: list[Any]) -> Passes:
    """See `Form.passes`."""
    if index == 0:
        return passes_by_xla(step, index, masks, selected)
    opts, control, of_sparse = step.opts, step.control, iter(masks)
    words = [next(of_sparse).words if leaf.layout.sparse else None for leaf in step.leaves]
    m_prevs, payload, squares = zip(
        *map(functools.partial(_taken, step, index), step.leaves, words), strict=True
    )
    if control.nonfinite is None:
        control = control._replace(
            nonfinite=flag_of_squares(jnp.concatenate(squares).sum() if opts.checks_all else jnp.zeros(()))
        )

    def write(ghats: list[jax.Array], verdict: Verdict) -> list[Written]:
        return [
            _applied(step, index, i, *of_leaf, verdict.clip_factor, verdict.write)
            for i, of_leaf in enumerate(zip(words, ghats, m_prevs, strict=True))
        ]

    return Passes(functools.partial(form_xla.averaged, step, payload, control, bundle=True), write)


def rows_of(step: Step, index: int, leaf: Leaf) -> Rows:
    """Those of a leaf at a level of the density."""
    return Rows(leaf.layout.size, leaf.layout.row, *leaf.layout.kept(step.densities.levels[index])[:2])


def _taken(step: Step, index: int, leaf: Leaf, words: Any) -> tuple[jax.Array, jax.Array, jax.Array]:
    """On the kept entries m_{t-1} and what is averaged over the workers; and sums of the gradient's squares."""
    if words is None:
        g = leaf.g.astype(jnp.float32).reshape(-1)
        return leaf.h.reshape(-1), g, jnp.sum(g * g)[None]
    checks = step.control.nonfinite is None and step.opts.checks_all
    return masked.take(
        leaf.h, leaf.g, leaf.mask, words, rows_of(step, index, leaf), b1=step.opts.b1, checks=checks
    )


def moved(step: Step, i: int, words: jax.Array, u: jax.Array, rows: Rows, ok: jax.Array) -> jax.Array:
    """What `Emit` asks for of leaf number i, from u on its mask."""
    emit = step.emit
    theta = jnp.zeros(step.leaves[i].layout.shape) if emit.update and emit.lam is None else emit.theta[i]
    lam = 0 if emit.lam is None else emit.lam[i]
    return masked.move(theta, words, u, rows, eta=emit.eta, lam=lam, ok=ok, change=emit.update).astype(
        emit.dtypes[i]
    )


def _applied(
    step: Step,
    index: int,
    i: int,
    words: Any,
    ghat: jax.Array,
    m_prev: jax.Array,
    clip_factor: jax.Array,
    ok: jax.Array,
) -> Written:
    opts, leaf = step.opts, step.leaves[i]
    if words is None:
        return form_xla.written_whole(step, i, ghat, clip_factor, ok)
    rule = functools.partial(
        form_xla.adams, opts, step.number, ghat, equal_on_workers(m_prev, opts.axis_name), clip_factor
    )
    rows, age = rows_of(step, index, leaf), leaf.age
    m, u = rule(None if age is None else masked.take_bytes(age, words, rows))
    out = moved(step, i, words, u, rows, ok)
    h = masked.put(leaf.h, leaf.g, leaf.mask, words, m, rows, b1=opts.b1, finite=opts.drops_nonfinite, ok=ok)
    if age is not None:
        ok = form_xla.next_turn(step, ok, out)  # in place, after it was read
        age = jnp.where(unpack(words, rows.size).reshape(age.shape) & ok, 0, form_xla.older(age, ok))
    return out, {"h": h, "mask": jnp.where(ok, words, leaf.mask), "age": age}


CPU_KERNELS = Form(functools.partial(gather_packed, masked.index_rows, masked.mask_rows), select, passes)
