"""Runs a SCAPE step in plain JAX, which works on every device.

Source: arXiv 2607.01678, Algorithm 1, as `step.py` writes it. Only the kept entries are computed with; the full-size
work is one pass over h and, in the caller's `emit`, one over the parameters.

Kept entries are those on the mask, which are sent. `leaf.h` holds the moment m on `leaf.mask`, and the residual e elsewhere.
`index` is the level of the density warm-up, of which 0 is dense. `turn` is a flag that only orders work by data dependency.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.fusion import materialize
from _scape_common.codecs.bits import bit_at, unpack
from _scape_common.mesh.axis import assume_replicated
from pallas_kernels.compact import in_turn, is_computed
from pallas_kernels.moment_pass import semi_updated
from scape_jax._core.exchange import Control, all_reduce_mean
from scape_jax._core.layout import owned_shard
from scape_jax._core.leaf_mask import LeafMask, delay_mask, materialize_indices
from scape_jax._core.norms import sum_of_squares
from scape_jax._scape.paper.masks import gather_masks
from scape_jax._scape.paper.selection import make_selector
from scape_jax._scape.paper.types import Backend, Decision, Leaf, LeafResult, Passes, Step


def make_passes(step: Step, index: int, masks: list[LeafMask], selected: list[Any]) -> Passes:
    """Gathers the kept entries of every leaf, and returns the step's exchange and write passes."""
    opts, turn = step.opts, is_computed(step.count)
    if index > 0:
        layouts = [leaf.layout for leaf in step.sparse]
        masks = materialize_indices(masks, layouts, step.densities.levels[index], turn)
    sparse_masks = iter(masks)
    leaf_masks, m_prevs, payload = [], [], []
    for leaf in step.leaves:
        kept = next(sparse_masks) if leaf.layout.sparse else LeafMask()
        if leaf.layout.sparse and index > 0:
            # One leaf after the other, so that each uses the memory that the last one has freed.
            m_prev, g = in_turn(turn, functools.partial(gather_kept, step, leaf), kept)
            turn = sequence_after(step, turn, g)
        else:
            m_prev, g = gather_kept(step, leaf, kept)
        leaf_masks.append(kept)
        m_prevs.append(assume_replicated(m_prev, opts.axis_name))
        payload.append(g)

    exchange = functools.partial(all_reduce_payload, step, payload, step.control, bundle=index > 0)
    return Passes(exchange, functools.partial(_update_leaves, step, leaf_masks, m_prevs))


def make_fallback_passes(step: Step, index: int, masks: list[LeafMask], selected: list[Any]) -> Passes:
    """Stands in for a backend with kernels, after upcasting and checking the gradients as these would."""
    leaves = [dataclasses.replace(leaf, g=leaf.g.astype(jnp.float32)) for leaf in step.leaves]
    plain = dataclasses.replace(step, leaves=leaves, control=step.checked_control())
    return make_passes(plain, index, masks, selected)


def all_reduce_payload(
    step: Step, payload: Sequence[jax.Array], control: Control, bundle: bool
) -> tuple[list[jax.Array], jax.Array, Control]:
    """Averages each leaf's payload in one all-reduce, and returns (means, squared norm, control scalars)."""
    ghats, control = all_reduce_mean(
        list(payload), step.checksum.add_to(control), step.opts.axis_name, step.opts.payload_dtype, bundle
    )
    return ghats, sum_of_squares(ghats, step.copies), control


def _update_leaves(
    step: Step,
    leaf_masks: list[LeafMask],
    m_prevs: list[jax.Array],
    ghats: list[jax.Array],
    verdict: Decision,
) -> list[LeafResult]:
    """Updates one leaf after the other from its mean gradient, and returns their outputs and new buffers."""
    # The flag keeps its value, but is made to depend on each leaf's results, so that the next leaf reuses their memory.
    results, may_write = [], verdict.may_overwrite
    for i, (leaf, kept, m_prev, ghat) in enumerate(zip(step.leaves, leaf_masks, m_prevs, ghats, strict=True)):
        kept = delay_mask(may_write, kept, leaf.layout)
        values = ghat, verdict.if_agreed(m_prev), verdict.clip_factor
        m, u = step.update_kept(*values) if kept.at is None else in_turn(may_write, step.update_kept, *values)
        out = step.emit.leaf(i, kept, u, may_write)
        h = _next_moment_and_residual(step, leaf, kept, m, may_write)
        may_write = sequence_after(step, may_write, out, h)
        mask = None if kept.words is None else jnp.where(may_write, kept.words, leaf.mask)
        results.append((out, {"h": h, "mask": mask}))
    return results


def update_dense_leaf(step: Step, i: int, ghat: jax.Array, verdict: Decision, ok: jax.Array) -> LeafResult:
    """Applies AdamS to the dense leaf `i`, for which there is no kernel."""
    leaf, ghat = step.leaves[i], ghat.reshape(-1)
    m_prev = assume_replicated(leaf.h.reshape(-1), step.opts.axis_name)
    m, u = step.update_kept(ghat, verdict.if_agreed(m_prev), verdict.clip_factor)
    return step.emit.leaf(i, LeafMask(), u, ok), {"h": LeafMask().put(leaf.h, m, ok), "mask": None}


def sequence_after(step: Step, turn: jax.Array, *values: jax.Array) -> jax.Array:
    """Returns the flag `turn` with a data dependency on `values`, which orders later work after them.

    Leaves are processed sequentially, so that each reuses the previous one's memory. XLA's CPU backend allocates a step's
    memory afresh every time, and a page fault costs more than filling the page.

    It also orders reads before writes. Without such a data dependency XLA copies a buffer that others read before it is
    overwritten in place; its CPU backend drops optimization_barrier before that decision.
    """
    after = turn & jnp.stack([is_computed(x) for x in values]).all()
    # Otherwise each leaf's kernels would compute the whole chain again, which takes quadratic time to compile.
    return assume_replicated(materialize(after), step.opts.axis_name)


def gather_kept(step: Step, leaf: Leaf, kept: LeafMask) -> tuple[jax.Array, jax.Array]:
    """Returns m_{t-1} and the error-corrected gradient g^n + e^n / (1-b1) on a leaf's kept entries."""
    g, old, b1 = kept.take(leaf.g), kept.take(leaf.h), step.opts.b1
    if not leaf.layout.sparse:
        return old, g
    # h holds m where the entry was kept in the last step, the residual elsewhere.
    had_m = unpack(leaf.mask, leaf.layout.size) if kept.at is None else bit_at(leaf.mask, kept.at)
    return jnp.where(had_m, old, 0.0), g + jnp.where(had_m, 0.0, old) / (1 - b1)


def semi_updated_moment(step: Step, h: jax.Array, g: jax.Array, mask: jax.Array) -> jax.Array:
    """Computes mt^n = b1 m_{t-1} + (1-b1) g^n + e^n, where `h` holds m on `mask` and the residual e elsewhere."""
    holds_m, b1 = unpack(mask, h.size).reshape(h.shape), step.opts.b1
    return semi_updated(h, g.reshape(h.shape), holds_m, b1, 1 - b1, step.opts.drops_nonfinite)


def _next_moment_and_residual(
    step: Step, leaf: Leaf, kept: LeafMask, m: jax.Array, ok: jax.Array
) -> jax.Array:
    """Returns the new buffer `h`, or the old one in a skipped step.

    It has the moment `m` on this step's kept entries, and elsewhere this worker's local moment, which becomes its residual.
    """
    h = leaf.h
    if kept.at is not None:  # Some entries are not sent. `leaf.mask` has those that the last step sent.
        h = jnp.where(ok, semi_updated_moment(step, h, leaf.g, leaf.mask), h)
    return kept.put(h, m, ok)


def _score(step: Step, leaf: Leaf, worker: jax.Array) -> jax.Array:
    """Returns the top-k scores, the semi-updated moment mt^n, in the rows that the worker owns."""
    h, g = (owned_shard(x, leaf.layout, worker) for x in (leaf.h, leaf.g))
    return semi_updated_moment(step, h, g, owned_shard(leaf.mask, leaf.layout, worker, 32))


XLA_BACKEND = Backend(gather_masks, make_selector(_score), make_passes)
