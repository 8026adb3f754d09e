"""One SCAPE step on one worker, from state to state: masks first, then exchange, decision and update.

Source: arXiv 2607.01678, Algorithm 1, as `optimizer.py` writes it. The order of things is here, in `_run` and `_update`. The
`form_*.py` and `warm_up_cpu.py` supply the passes over the leaves, each for its devices and settings.
"""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from scape_jax._core.density import Level
from scape_jax._core.exchange import Control, StepStats, control_of
from scape_jax._core.layout import LeafLayout
from scape_jax._core.worker_types import own_on_workers
from scape_jax._scape import warm_up_cpu
from scape_jax._scape.form_cpu import CPU_KERNELS, takes_cpu_kernels
from scape_jax._scape.form_gpu import kernels, takes_kernels
from scape_jax._scape.form_owners import owners_update
from scape_jax._scape.form_owners_cpu import owners_kernels
from scape_jax._scape.form_xla import PLAIN, next_turn
from scape_jax._scape.masks import current_masks, masks_at_level
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.selection import next_masks, with_next_masks
from scape_jax._scape.state import init
from scape_jax._scape.types import Emit, Form, Leaf, Passes, Step, Verdict, Written


def take_step(
    opts: ScapeOptions, emit: Emit, updates: Any, state: Any, extra_args: Mapping[str, Any], scale: Any = None
) -> tuple[Any, Any]:
    """One step on this worker's gradients: (a tree of what `emit` asks for, the new state).

    Args:
      opts, emit: the settings, and the results wanted.
      updates, state: as given to update().
      extra_args: of update(), all optional. `value`: this worker's loss, averaged in the same all-reduce (stats.loss).
        `nonfinite`: float32 () 1 or 0, in place of a check of the gradients. `level`: asserts the density level of this
        step, which spares the choice at run time. `parts`, `after`: see `Step`.
      scale: s after the step, if parameters are sharded; see `sharded.py`.
    """
    nonfinite, value, parts = (extra_args.get(name) for name in ("nonfinite", "value", "parts"))
    opts.check(updates, state, functools.partial(init, opts), parts)
    layouts, treedef = opts.layouts(updates)
    grads = jax.tree.leaves(updates)
    form, has_kernels = _form_for(opts, emit, layouts, grads, scale)
    if opts.owners_update or not has_kernels:
        grads = [g.astype(jnp.float32) for g in grads]
    if has_kernels:  # which take bfloat16, too, and check the gradients while they read them
        control = Control(nonfinite, jnp.zeros((), jnp.float32) if value is None else value)
    else:
        control = control_of(grads, nonfinite, value, opts.checks_all)

    buffers = {name: getattr(state, name) for name in Leaf.__dataclass_fields__ if name in state._fields}
    columns = {}
    for name, tree in buffers.items():
        if name in state.per_worker:
            # Also if init ran in the same shard_map, which types the zeros that it made as equal on all workers.
            tree = jax.tree.map(lambda x: own_on_workers(x, opts.axis_name), tree)
        columns[name] = [None] * len(layouts) if tree is None else treedef.flatten_up_to(tree)
    leaves = [
        Leaf(layout, g, **dict(zip(columns, fields, strict=True)))
        for layout, g, *fields in zip(layouts, grads, *columns.values(), strict=True)
    ]
    step = Step(opts, leaves, state.count, emit, control, state.stats, parts, extra_args.get("after"))
    written, stats, ok = _run(form, step, extra_args.get("level"))

    leaves = [dataclasses.replace(leaf, **new) for leaf, (_, new) in zip(leaves, written, strict=True)]
    new = {
        name: None if tree is None else treedef.unflatten([getattr(leaf, name) for leaf in leaves])
        for name, tree in buffers.items()
    }
    if scale is not None:
        new["scale"] = jnp.where(ok, scale, state.scale)
    count = jnp.where(ok, optax.safe_increment(state.count), state.count)
    return treedef.unflatten([out for out, _ in written]), state._replace(count=count, stats=stats, **new)


def _form_for(
    opts: ScapeOptions, emit: Emit, layouts: list[LeafLayout], grads: list[jax.Array], scale: Any
) -> tuple[Form, bool]:
    """The form of a step that is traced here, and whether it has kernels."""
    if not opts.owners_update and takes_kernels(opts):
        return kernels(opts), True
    if takes_cpu_kernels(opts, emit, layouts, grads):
        return owners_kernels(scale) if opts.owners_update else CPU_KERNELS, True
    return owners_update(scale) if opts.owners_update else PLAIN, False


def _run(form: Form, step: Step, level: Level) -> tuple[list[Written], StepStats, jax.Array]:
    """(each leaf after the step, statistics, whether the step was taken)."""
    # Neither depends on the exchange, and the first not even on a gradient: XLA can gather the masks while forward and
    # backward run, and select the next ones during the all-reduce.
    masks = current_masks(step, form.gather)
    selected = next_masks(step, form.select)

    def at_level(index: int) -> Any:
        at_this = masks_at_level(step, index, masks, form.gather)
        return _update(step, form.passes(step, index, at_this, selected), selected)

    branches: list[Any] = [functools.partial(at_level, i) for i in step.densities.possible(level)]
    last, index = step.densities.last, step.densities.index_after(step.count)
    if form is CPU_KERNELS and last > 1 and branches[1:]:
        branches[:last] = [lambda: _update(step, warm_up_cpu.passes(step, masks), selected)]
        index //= last
    written, stats, ok = lax.switch(index, branches)
    return with_next_masks(step, written, selected, ok), stats, ok


def _update(step: Step, passes: Passes, selected: list[Any]) -> tuple[list[Written], StepStats, jax.Array]:
    """Exchange, decide, write: the same for every form and density."""
    means, squares, control = passes.exchange()
    stats, ok = step.opts.decide_step(squares, control, step.stats, step.parts)
    write = next_turn(step, ok, stats.grad_norm, *[x for x in selected if x is not None])
    return passes.write(means, Verdict(ok, write, stats.clip_factor)), stats, ok
