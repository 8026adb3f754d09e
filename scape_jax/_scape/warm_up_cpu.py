"""One update for all densities of the warm-up, on CPUs. Only the exchange has a branch for each.

Source: arXiv 2607.01678, Algorithm 1. The forms compute with the kept entries alone, so that every array has another shape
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
from scape_jax._core.exchange import Control, all_reduce_mean, control_of
from scape_jax._core.kept import Kept
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.worker_types import equal_on_workers
from scape_jax._scape import form_cpu, form_xla
from scape_jax._scape.masks import masks_at_level
from scape_jax._scape.types import Leaf, Passes, Step, Verdict, Written


def passes(step: Step, masks: list[Kept]) -> Passes:
    """`Form.passes` at the level of this step, which is not the last; masks: M_{t-1} as gathered for the last."""
    grads = [leaf.g.astype(jnp.float32) for leaf in step.leaves]
    control = control_of(grads, *step.control, step.opts.checks_all)
    exchanges = [functools.partial(_exchanged, step, i, masks, control) for i in range(step.densities.last)]

    def exchange() -> tuple[Any, jax.Array, Control]:
        words, ghats, control = lax.switch(step.densities.index_after(step.count), exchanges)
        return (words, ghats), sum_of_squares(ghats, step.copies), control

    return Passes(exchange, functools.partial(_written, step))


def _written(step: Step, means: tuple[list[Any], list[jax.Array]], verdict: Verdict) -> list[Written]:
    opts, write, written = step.opts, verdict.write, []
    for i, (leaf, mask, ghat) in enumerate(zip(step.leaves, *means, strict=True)):
        m_prev = equal_on_workers(_whole(step, leaf)[0], opts.axis_name)
        age = None if leaf.age is None else leaf.age.reshape(-1)
        m, u = form_xla.adams(opts, step.number, ghat, m_prev, verdict.clip_factor, age)
        if mask is not None:
            on = unpack(mask, leaf.layout.size)
            waiting = form_xla.semi_updated_moment(step, leaf.h, leaf.g.astype(jnp.float32), leaf.mask)
            m, u = jnp.where(on, m, waiting.reshape(-1)), jnp.where(on, u, 0.0)
            mask = jnp.where(write, mask, leaf.mask)
        if age is not None:
            age = jnp.where(on.reshape(leaf.age.shape) & write, 0, form_xla.older(leaf.age, write))
        out = step.emit.leaf(i, Kept(), u, write)
        written.append((out, {"h": Kept().put(leaf.h, m, write), "mask": mask, "age": age}))
    return written


def _whole(step: Step, leaf: Leaf) -> tuple[jax.Array, jax.Array]:
    m_prev, sent = form_xla.taken(leaf, step.opts.b1, Kept())
    return m_prev, sent.astype(jnp.float32)


def _exchanged(
    step: Step, index: int, masks: list[Kept], control: Control
) -> tuple[list[Any], list[jax.Array], Control]:
    """For each leaf its packed mask or None, and its flat mean gradient; and the scalars after the exchange."""
    opts, of_sparse = step.opts, iter(masks_at_level(step, index, masks, form_cpu.CPU_KERNELS.gather))
    words: list[Any] = [next(of_sparse).words if leaf.layout.sparse else None for leaf in step.leaves]
    sparse = {
        i: form_cpu.rows_of(step, index, leaf)
        for i, leaf in enumerate(step.leaves)
        if leaf.layout.sparse and index > 0
    }
    payload = [
        masked.take(leaf.h, leaf.g, leaf.mask, words[i], sparse[i], b1=opts.b1, checks=False)[1]
        if i in sparse
        else _whole(step, leaf)[1]
        for i, leaf in enumerate(step.leaves)
    ]
    ghats, control = all_reduce_mean(payload, control, opts.axis_name, opts.payload_dtype, bundle=index > 0)
    for i, rows in sparse.items():
        ghats[i] = masked.replace(jnp.zeros(rows.size), words[i], ghats[i], rows, ok=True)
    return words, ghats, control
