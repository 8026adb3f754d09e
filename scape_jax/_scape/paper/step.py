"""Takes one step of SCAPE's published rule on one worker: it gathers masks, exchanges, decides whether to skip, and updates.

Source: arXiv 2607.01678, Algorithm 1. One step of worker n, as computed here (docs/algorithms.md maps the letters):

    mt^n  = b1 m_{t-1} + (1-b1) g^n + e^n             semi-updated first moment
    e^n  <- mt^n off M_{t-1}, 0 on it                  residual
    ghat  = mean_n (g^n + e^n / (1-b1)) on M_{t-1}     the only all-reduce
    ghat  = clip_by_global_norm(ghat)
    m_t, u_t = AdamS(ghat, m_{t-1}) on M_{t-1}, 0 off it
    M_t   = refresh(|mt^n|): each owner selects in its own rows; gathered at the start of the next step

Two things differ from the paper's listing, neither in what is computed. The paper sends mt^n[M] and subtracts
b1 m_{t-1} from the mean; m_{t-1} is the same on all workers, so sending g + e/(1-b1) gives the same ghat without the
cancellation. And m and e never overlap (m_t is zero off M_{t-1}, e_t is zero on it), so one buffer h holds both.

`plain.scape_step` is the same in a few lines of readable JAX.

This file fixes the order, and `backend_*.py` supply the passes over the leaves.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.mesh.axis import mark_varying
from _scape_common.typing import Grads, OptState, Scalar
from scape_jax._core.density import Level
from scape_jax._core.exchange import Control, StepStats
from scape_jax._core.layout import LeafLayout
from scape_jax._core.step_args import StepArgs
from scape_jax._scape.checksum import compute_checksum
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.output import OutputSpec
from scape_jax._scape.paper.backend_gpu import gpu_backend, use_gpu_kernels
from scape_jax._scape.paper.backend_sharded import sharded_backend
from scape_jax._scape.paper.backend_xla import XLA_BACKEND, sequence_after
from scape_jax._scape.paper.consistency import with_fitted_masks
from scape_jax._scape.paper.masks import current_masks, masks_at_level
from scape_jax._scape.paper.selection import next_masks, with_next_masks
from scape_jax._scape.paper.types import Backend, Decision, Leaf, LeafResult, Passes, Step
from scape_jax._scape.state import init


def take_step(
    opts: ScapeOptions,
    emit: OutputSpec,
    updates: Grads,
    state: OptState,
    extra_args: StepArgs,
    scale: Scalar = None,
) -> tuple[Any, Any]:
    """Takes one step on this worker's gradients, and returns the outputs that `emit` requests and the new state.

    Args:
      opts, emit: the settings, and the results wanted.
      updates, state, extra_args: as given to update(). `StepArgs` describes the extra ones.
      scale: with sharded=True, the weight decay that has accumulated after this step, as a factor; see `sharded.py`.
    """
    nonfinite, value, parts = extra_args.get("nonfinite"), extra_args.get("value"), extra_args.get("parts")
    state = opts.check(updates, state, functools.partial(init, opts), parts)
    layouts, treedef = opts.layouts(updates)
    grads = jax.tree.leaves(updates)
    backend, has_kernels = _select_backend(opts, scale)
    if not has_kernels:
        grads = [g.astype(jnp.float32) for g in grads]
    control = Control(nonfinite, jnp.zeros((), jnp.float32) if value is None else value)

    leaves = _split_by_leaf(opts, state, layouts, grads, treedef)
    # A state that was made with other settings may have unequal moments on the workers, which the checksum reveals, and
    # masks of another density.
    checksum = compute_checksum([(x.h, x.mask) for x in leaves], opts.density, opts.axis_name)
    step = Step(
        opts=opts,
        leaves=leaves,
        count=state.count,
        emit=emit,
        control=control,
        stats=state.stats,
        parts=parts,
        after=extra_args.get("after"),
        checksum=checksum,
    )
    step = with_fitted_masks(step)
    if not has_kernels:  # which check the gradients while they read them
        step = dataclasses.replace(step, control=step.checked_control())
    written, stats, ok = _run_backend(backend, step, extra_args.get("level"))

    new = _join_leaves(state, leaves, written, treedef)
    if scale is not None:
        new["scale"] = jnp.where(ok, scale, state.scale)
    count = jnp.where(ok, optax.safe_increment(state.count), state.count)
    return treedef.unflatten([out for out, _ in written]), state._replace(count=count, stats=stats, **new)


def _buffers(state: OptState) -> dict[str, Any]:
    """Returns the fields of the state that hold an array for each leaf. Those that the settings do not use are None."""
    return {name: getattr(state, name) for name in Leaf.__dataclass_fields__ if name in state._fields}


def _split_by_leaf(
    opts: ScapeOptions, state: OptState, layouts: list[LeafLayout], grads: list[jax.Array], treedef: Any
) -> list[Leaf]:
    """Returns each leaf's layout, gradient and buffers."""
    buffers = {}
    for name, tree in _buffers(state).items():
        if name in state.per_worker:
            # Also if init ran in the same shard_map, which types the zeros that it made as equal on all workers.
            tree = jax.tree.map(lambda x: mark_varying(x, opts.axis_name), tree)
        buffers[name] = [None] * len(layouts) if tree is None else treedef.flatten_up_to(tree)
    return [
        Leaf(layout, g, **dict(zip(buffers, fields, strict=True)))
        for layout, g, *fields in zip(layouts, grads, *buffers.values(), strict=True)
    ]


def _join_leaves(
    state: OptState, leaves: list[Leaf], written: list[LeafResult], treedef: Any
) -> dict[str, Any]:
    """Returns the buffers of the new state, as pytrees."""
    leaves = [dataclasses.replace(leaf, **new) for leaf, (_, new) in zip(leaves, written, strict=True)]
    return {
        name: None if tree is None else treedef.unflatten([getattr(leaf, name) for leaf in leaves])
        for name, tree in _buffers(state).items()
    }


def _select_backend(opts: ScapeOptions, scale: Scalar) -> tuple[Backend, bool]:
    """Returns the backend for these settings and devices, and whether it uses kernels."""
    if opts.sharded:
        return sharded_backend(scale), False
    return (gpu_backend(opts), True) if use_gpu_kernels(opts) else (XLA_BACKEND, False)


def _run_backend(backend: Backend, step: Step, level: Level) -> tuple[list[LeafResult], StepStats, jax.Array]:
    """Runs a step at the current density level, and returns (updated leaves, statistics, whether it was taken)."""
    # Neither depends on the exchange, and the first not even on a gradient: XLA can gather the masks while forward and
    # backward run, and select the next ones during the all-reduce.
    masks = current_masks(step, backend.gather)
    selected = next_masks(step, backend.select)

    def at_level(index: int) -> Any:
        level_masks = masks_at_level(step, index, masks, backend.gather)
        return _exchange_and_update(step, backend.passes(step, index, level_masks, selected), selected)

    branches: list[Any] = [functools.partial(at_level, i) for i in step.densities.reachable_levels(level)]
    written, stats, ok = lax.switch(step.densities.index_after(step.count), branches)
    return with_next_masks(step, written, selected, ok), stats, ok


def _exchange_and_update(
    step: Step, passes: Passes, selected: list[Any]
) -> tuple[list[LeafResult], StepStats, jax.Array]:
    """Runs the exchange, decides on clipping and skipping, and writes the results, for any backend and density."""
    means, squares, control = passes.exchange()
    control, moments_agree = step.checksum.compare(control)
    stats, ok = step.opts.decide_step(squares, control, step.stats, step.parts)
    may_write = sequence_after(step, ok, stats.grad_norm, *[x for x in selected if x is not None])
    # These depend on all leaves, and XLA would compute them again in the kernels of each: a quadratic compile time.
    verdict = materialize(Decision(ok, may_write, stats.clip_factor, moments_agree))
    return passes.write(means, verdict), stats, verdict.ok
