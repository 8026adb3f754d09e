"""Counts the bytes that a worker sends per step, from the optimizer's closed form or from the jaxpr of its update."""

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.jaxpr_interpreter import named_axes
from _scape_common.mesh.replica import unused_axes
from scape_jax._core.wire import (
    WireBytes,
    float32_all_reduce_bytes,
    ring_all_gather_bytes,
    ring_all_reduce_bytes,
    ring_reduce_scatter_bytes,
    scale_to_worker,
)
from scape_jax._train_step.layout import StepLayout
from scape_jax._train_step.per_shard import on_parts


def from_closed_form(tx: Any, layout: StepLayout, num_workers: int, step: int | None) -> WireBytes:
    """Returns a worker's bytes in step number `step` by the optimizer's formula. None means a step after the warm-up."""
    like, replica = layout.params_like, layout.replica
    if layout.has_other_transformations:  # the parts of a partition may be sharded over different axes
        return tx.wire(like, replica, num_workers=num_workers, step=step)
    of_worker: Any = on_parts(tx, replica) if replica else tx
    return of_worker.wire(like, num_workers=num_workers, step=step)


def operand_bytes(layout: StepLayout, level: int | None, **extra: Any) -> dict[str, int]:
    """Returns one device's operand bytes for the update's collectives between workers, counted from its jaxpr."""
    specs, state, like = layout.param_specs, layout.state, layout.params_like
    update = shard_messages(functools.partial(layout.update, **extra), unused_axes(specs, layout.inner_sizes))
    update = layout.shard_map_for_tracing(update, (specs, state.specs, specs), (specs, state.specs))
    inner_axes = tuple(layout.inner_sizes)
    return collective_operand_bytes(update, like, state.like, like, level=level, inner_axes=inner_axes)


def from_jaxpr(layout: StepLayout, num_workers: int) -> WireBytes:
    """Returns a worker's bytes per step for an optimizer without a formula, by counting the collectives in its jaxpr."""
    operands = operand_bytes(layout, level=None)
    per_device = WireBytes(
        all_reduce_operand=operands["all_reduce"],
        all_gather_operand=operands["all_gather"],
        reduce_scatter_operand=operands["reduce_scatter"],
        values_bytes=ring_all_reduce_bytes(operands["all_reduce"], num_workers)
        + ring_reduce_scatter_bytes(operands["reduce_scatter"], num_workers),
        mask_bytes=ring_all_gather_bytes(operands["all_gather"], num_workers),
        dense_bytes=0,
        dense_total_bytes=float32_all_reduce_bytes(layout.params_like, num_workers),
        density=float("nan"),
    )
    return scale_to_worker(
        per_device, math.prod(layout.inner_sizes.values()), layout.params_like, num_workers
    )


def collective_operand_bytes(
    fn: Callable, *args: Any, level: int | None = None, inner_axes: tuple[str, ...] = ()
) -> dict[str, int]:
    """Counts the operand bytes of each kind of collective on one worker, from the jaxpr of `fn(*args)`.

    Args:
      fn: a function that holds shard_map'ped collectives, e.g. one update.
      *args: its arguments or their ShapeDtypeStructs.
      level: which branch to count of a conditional with collectives in each; None for the last one. Of a conditional
        with collectives in one branch only, that branch counts.
      inner_axes: axes among the devices of a worker; what is sent over these alone does not count.

    Returns:
      {"all_reduce": bytes, "num_all_reduce": count}, and the same for "all_gather" and "reduce_scatter". An all-to-all
      counts as the latter: it takes bfloat16 values to where they are added.
    """
    levels = _count_jaxpr(jax.make_jaxpr(fn)(*args), times=1, inner=set(inner_axes))
    counts = levels[-1 if level is None else min(level, len(levels) - 1)]
    kinds = ("all_reduce", "all_gather", "reduce_scatter")
    return {f"{num}{kind}": counts[f"{num}{kind}"] for kind in kinds for num in ("", "num_")}


_KINDS = {
    "psum": "all_reduce",
    "all_gather": "all_gather",
    "reduce_scatter": "reduce_scatter",
    "all_to_all": "reduce_scatter",
}


def _nbytes(atom: Any) -> int:
    aval = atom.aval
    return int(np.prod(aval.shape, dtype=np.int64)) * jnp.dtype(aval.dtype).itemsize


def _count_jaxpr(jaxpr: Jaxpr, times: int, inner: set[str]) -> list[Counter[str]]:
    """Counts a jaxpr's collectives and their bytes for each level of the density warm-up. The last entry covers later ones.

    The jaxpr runs `times` times in a step. Collectives over the axes `inner` alone do not count.
    """
    total: list[Counter[str]] = [Counter()]
    for eqn in jaxpr.eqns:
        for part in _count_equation(eqn, times, inner):
            levels = range(max(len(total), len(part)))
            total = [total[min(i, len(total) - 1)] + part[min(i, len(part) - 1)] for i in levels]
    return total


def _count_equation(eqn: JaxprEqn, times: int, inner: set[str]) -> Iterator[list[Counter[str]]]:
    """Yields the per-level counts of collectives in one jaxpr equation, including its sub-jaxprs."""
    name = eqn.primitive.name
    if kind := next((kind for start, kind in _KINDS.items() if name.startswith(start)), None):
        if not inner.issuperset(named_axes(eqn)):
            yield [Counter({kind: times * sum(map(_nbytes, eqn.invars)), f"num_{kind}": times})]
    elif eqn.params.get("branches_platforms"):  # an all-reduce, which on CPU is made of other collectives
        yield _count_jaxpr(eqn.params["branches"][-1], times, inner)
    elif name == "cond":
        branches = [_count_jaxpr(branch, times, inner) for branch in eqn.params["branches"]]
        if all(branch[-1] for branch in branches):  # the choice of the density level, which may be nested
            yield [counts for branch in branches for counts in branch]
        else:  # the choice between gathering a mask and keeping the old one
            yield max(branches, key=lambda x: x[-1]["num_all_reduce"] + x[-1]["num_all_gather"])
    else:
        inner_times = times * eqn.params.get("length", 1) if name == "scan" else times
        for called in jaxprs_in_params(eqn.params):
            yield _count_jaxpr(called, inner_times, inner)
