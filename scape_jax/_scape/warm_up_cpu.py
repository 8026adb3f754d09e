"""Shares one compiled update between all densities of the warm-up on CPUs, so that only the exchange branches.

Source: arXiv 2607.01678, Algorithm 1. The backends compute on the kept entries alone, so every array has another shape
at each density, and XLA compiles all of it again. Here the mean gradient is spread over whole leaves, with zeros off the
mask. That makes a step of the warm-up as slow as a dense one, and sends the same bytes.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import masked
from pallas_kernels.bits import unpack
from scape_jax._core.exchange import all_reduce_mean
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.varying import mark_replicated
from scape_jax._scape import backend_cpu, backend_xla
from scape_jax._scape.consistency import add_checksum
from scape_jax._scape.masks import masks_at_level
from scape_jax._scape.rule import update_kept
from scape_jax._scape.types import Decision, Leaf, LeafResult, Passes, Step, StepControl


def make_passes(step: Step, masks: list[LeafMask]) -> Passes:
    """Builds the exchange and write passes for any warm-up level, given the masks gathered for the final one."""
    control = add_checksum(step, step.checked_control())
    exchanges = [
        functools.partial(_all_reduce_at_level, step, i, masks, control) for i in range(step.densities.last)
    ]

    def exchange() -> tuple[Any, jax.Array, StepControl]:
        words, ghats, control = lax.switch(step.densities.index_after(step.count), exchanges)
        return (words, ghats), sum_of_squares(ghats, step.copies), control

    return Passes(exchange, functools.partial(_update_leaves, step))


def _update_leaves(
    step: Step, means: tuple[list[Any], list[jax.Array]], verdict: Decision
) -> list[LeafResult]:
    opts, write, written = step.opts, verdict.write, []
    for i, (leaf, mask, ghat) in enumerate(zip(step.leaves, *means, strict=True)):
        m_prev = mark_replicated(_dense_moment_and_gradient(step, leaf)[0], opts.axis_name)
        age = None if leaf.age is None else leaf.age.reshape(-1)
        m, u = update_kept(opts, step.number, ghat, verdict.if_agreed(m_prev), verdict.clip_factor, age)
        if mask is not None:
            on = unpack(mask, leaf.layout.size)
            waiting = backend_xla.semi_updated_moment(step, leaf.h, leaf.g.astype(jnp.float32), leaf.mask)
            m, u = jnp.where(on, m, waiting.reshape(-1)), jnp.where(on, u, 0.0)
            mask = jnp.where(write, mask, leaf.mask)
            age = None if age is None else backend_cpu.advance_ages(leaf.age, mask, write)
        out = step.emit.leaf(i, LeafMask(), u, write)
        written.append((out, {"h": LeafMask().put(leaf.h, m, write), "mask": mask, "age": age}))
    return written


def _dense_moment_and_gradient(step: Step, leaf: Leaf) -> tuple[jax.Array, jax.Array]:
    m_prev, sent = backend_xla.gather_kept(step, leaf, LeafMask())
    return m_prev, sent.astype(jnp.float32)


def _all_reduce_at_level(
    step: Step, index: int, masks: list[LeafMask], control: StepControl
) -> tuple[list[Any], list[jax.Array], StepControl]:
    """All-reduces at one density level, and returns (packed masks, densified mean gradients, control scalars)."""
    opts, sparse_masks = step.opts, iter(masks_at_level(step, index, masks, backend_cpu.CPU_BACKEND.gather))
    words: list[Any] = [next(sparse_masks).words if leaf.layout.sparse else None for leaf in step.leaves]
    sparse = {
        i: backend_cpu.leaf_rows(step, index, leaf)
        for i, leaf in enumerate(step.leaves)
        if leaf.layout.sparse and index > 0
    }
    payload = [
        backend_cpu.take_kept(step, leaf, leaf.mask, words[i], sparse[i], checks=False)[1]
        if i in sparse
        else _dense_moment_and_gradient(step, leaf)[1]
        for i, leaf in enumerate(step.leaves)
    ]
    ghats, control = all_reduce_mean(payload, control, opts.axis_name, opts.payload_dtype, bundle=index > 0)
    for i, rows in sparse.items():
        ghats[i] = masked.replace(jnp.zeros(rows.size), words[i], ghats[i], rows, ok=True)
    return words, ghats, control
