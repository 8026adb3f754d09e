"""Runs a SCAPE step with CPU kernels, which work on bit-packed masks.

Source: arXiv 2607.01678, Algorithm 1. The kernels are in pallas_kernels/masked.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.arrays.finite import nonfinite_flag
from pallas_kernels import masked
from pallas_kernels._rows import MAX_KERNEL_SIZE, Rows
from pallas_kernels.apply_pass import MAX_AGE
from pallas_kernels.bits.reference import WORD_BITS
from scape_jax._core.layout import LeafLayout
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._core.varying import mark_replicated
from scape_jax._scape import backend_xla
from scape_jax._scape.masks import gather_packed
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.rule import update_kept
from scape_jax._scape.selection import owned_rows
from scape_jax._scape.types import Backend, Decision, Leaf, LeafResult, OutputSpec, Passes, Step


def use_cpu_kernels(
    opts: ScapeOptions, emit: OutputSpec, layouts: list[LeafLayout], grads: list[jax.Array]
) -> bool:
    """Returns whether this step should use the CPU kernels, which it does by default wherever they can run."""
    largest = max((layout.size for layout in layouts if layout.sparse), default=0)
    fits = opts.implementation is None and not opts.no_kernel() and 0 < largest <= MAX_KERNEL_SIZE
    return fits and not any(map(jnp.ndim, (emit.eta, *(emit.lam or ())))) and masked.LIBRARY.takes(*grads)


def select(step: Step, keeps: list[jax.Array], worker: jax.Array) -> list[jax.Array]:
    """Selects the next mask in this worker's rows of every sparse leaf."""

    def select_in_leaf(leaf: Leaf, keep: jax.Array) -> jax.Array:
        lay, opts = leaf.layout, step.opts
        window = owned_rows(lay, keep, worker)[1], worker * lay.owned_rows
        rows, finite = Rows(lay.size, lay.row), opts.drops_nonfinite
        return masked.select(
            leaf.h, leaf.g, leaf.mask, *window, rows, b1=opts.b1, finite=finite, g_scale=step.local_clip
        )

    return [select_in_leaf(*pair)[None] for pair in zip(step.sparse, keeps, strict=True)]


def make_passes(step: Step, index: int, masks: list[LeafMask], selected: list[Any]) -> Passes:
    """Gathers the kept entries of every leaf, and returns the step's exchange and write passes."""
    if index == 0:
        return backend_xla.make_fallback_passes(step, index, masks, selected)
    opts, control, sparse_masks = step.opts, step.control, iter(masks)
    words = [next(sparse_masks).words if leaf.layout.sparse else None for leaf in step.leaves]
    m_prevs, payload, squares = zip(
        *map(functools.partial(_gather_kept, step, index), step.leaves, words), strict=True
    )
    if control.nonfinite is None:
        control = control._replace(
            nonfinite=nonfinite_flag(jnp.concatenate(squares).sum() if opts.checks_all else jnp.zeros(()))
        )

    def write(ghats: list[jax.Array], verdict: Decision) -> list[LeafResult]:
        return [
            _update_leaf(step, index, i, *arrays, verdict)
            for i, arrays in enumerate(zip(words, ghats, m_prevs, strict=True))
        ]

    return Passes(
        functools.partial(backend_xla.all_reduce_payload, step, payload, control, bundle=True), write
    )


def leaf_rows(step: Step, index: int, leaf: Leaf) -> Rows:
    """Returns a leaf's row geometry and top-k counts at a density level."""
    return Rows(leaf.layout.size, leaf.layout.row, *leaf.layout.count_kept(step.densities.levels[index])[:2])


def _gather_kept(step: Step, index: int, leaf: Leaf, words: Any) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns m_{t-1} and the all-reduce payload on a leaf's kept entries, and partial sums of the squared gradient."""
    if words is None:
        g = leaf.g.astype(jnp.float32).reshape(-1)
        return leaf.h.reshape(-1), step.clip(g), jnp.sum(g * g)[None]
    checks = step.control.nonfinite is None and step.opts.checks_all
    return take_kept(step, leaf, leaf.mask, words, leaf_rows(step, index, leaf), checks=checks)


def take_kept(
    step: Step, leaf: Leaf, last: jax.Array, words: jax.Array, rows: Rows, *, checks: bool
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Calls `masked.take` on a sparse leaf, whose `h` holds the moment on the mask `last`."""
    return masked.take(
        leaf.h, leaf.g, last, words, rows, b1=step.opts.b1, checks=checks, g_scale=step.local_clip
    )


def update_params(step: Step, i: int, words: jax.Array, u: jax.Array, rows: Rows, ok: jax.Array) -> jax.Array:
    """Returns the new parameters or the update of leaf `i`, as `step.emit` requests, from `u` on its mask."""
    emit = step.emit
    theta = jnp.zeros(step.leaves[i].layout.shape) if emit.update and emit.lam is None else emit.theta[i]
    lam = 0 if emit.lam is None else emit.lam[i]
    return masked.move(theta, words, u, rows, eta=emit.eta, lam=lam, ok=ok, change=emit.update).astype(
        emit.dtypes[i]
    )


def _update_leaf(
    step: Step,
    index: int,
    i: int,
    words: Any,
    ghat: jax.Array,
    m_prev: jax.Array,
    verdict: Decision,
) -> LeafResult:
    opts, leaf, ok = step.opts, step.leaves[i], verdict.write
    if words is None:
        return backend_xla.update_dense_leaf(step, i, ghat, verdict, ok)
    m_prev = verdict.if_agreed(mark_replicated(m_prev, opts.axis_name))
    rule = functools.partial(update_kept, opts, step.number, ghat, m_prev, verdict.clip_factor)
    rows, age = leaf_rows(step, index, leaf), leaf.age
    m, u = rule(None if age is None else masked.take_bytes(age, words, rows))
    out = update_params(step, i, words, u, rows, ok)
    h = masked.put(
        leaf.h,
        leaf.g,
        leaf.mask,
        words,
        m,
        rows,
        b1=opts.b1,
        finite=opts.drops_nonfinite,
        ok=ok,
        g_scale=step.local_clip,
    )
    if age is not None:
        ok = backend_xla.sequence_after(step, ok, out)  # in place, after it was read
        age = advance_ages(age, words, ok)
    return out, {"h": h, "mask": jnp.where(ok, words, leaf.mask), "age": age}


def advance_ages(age: jax.Array, words: jax.Array, ok: jax.Array) -> jax.Array:
    """Resets the ages on a packed mask and increments the others, unless the step is skipped."""

    def advance(by_word: jax.Array) -> jax.Array:
        is_sent = words[:, None] & (1 << np.arange(WORD_BITS)).astype(np.uint32)[None] != 0
        return jnp.where(is_sent, 0, jnp.minimum(by_word, MAX_AGE - 1) + 1)

    # The branch keeps the reshapes out of the loop, which XLA would otherwise not vectorize.
    by_word = jnp.pad(age.reshape(-1), (0, -age.size % WORD_BITS)).reshape(-1, WORD_BITS)
    return jax.lax.cond(ok, advance, lambda x: x, by_word).reshape(-1)[: age.size].reshape(age.shape)


CPU_BACKEND = Backend(
    functools.partial(gather_packed, masked.index_rows, masked.mask_rows), select, make_passes
)
