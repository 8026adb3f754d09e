"""Bytes that one worker sends in a step: by the optimizer's closed form, else counted from the jaxpr of its update."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from scape_jax._core.wire import (
    WireBytes,
    float32_all_reduce_bytes,
    of_all_devices,
    ring_all_gather_bytes,
    ring_all_reduce_bytes,
    ring_reduce_scatter_bytes,
)
from scape_jax._step.layout import StepLayout


def from_closed_form(tx: Any, layout: StepLayout, num_workers: int, step: int | None) -> WireBytes:
    """Bytes of step number `step` of one of scape_jax's optimizers; None for a step after the warm-up."""
    like, replica = layout.params_like, layout.replica
    if replica is None:
        return tx.wire(like, num_workers=num_workers, step=step)
    of_device = tx.wire(replica.part(like), num_workers=num_workers, step=step)
    return of_all_devices(of_device, replica.devices, like, num_workers)


def operand_bytes(layout: StepLayout, level: int | None) -> dict[str, int]:
    """Operand bytes of the collectives in the update's jaxpr on one device, without those among the devices of a worker."""
    specs, state, like = layout.param_specs, layout.state, layout.params_like
    update = layout.traceable(layout.update, (specs, state.specs, specs), (specs, state.specs))
    inner_axes = () if layout.replica is None else layout.replica.axes
    return collective_operand_bytes(update, like, state.like, like, level=level, inner_axes=inner_axes)


def counted(layout: StepLayout, num_workers: int) -> WireBytes:
    """Bytes of a step of an optimizer without a closed form."""
    operands = operand_bytes(layout, None)
    of_device = WireBytes(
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
    if layout.replica is None:
        return of_device
    return of_all_devices(of_device, layout.replica.devices, layout.params_like, num_workers)


def collective_operand_bytes(
    fn: Callable, *args: Any, level: int | None = None, inner_axes: tuple[str, ...] = ()
) -> dict[str, int]:
    """Bytes that one worker puts into each kind of collective, counted from the jaxpr of `fn(*args)`.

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
    levels = _counted(jax.make_jaxpr(fn)(*args).jaxpr, 1, set(inner_axes))
    counts = levels[-1 if level is None else min(level, len(levels) - 1)]
    kinds = ("all_reduce", "all_gather", "reduce_scatter")
    return {f"{num}{kind}": counts[f"{num}{kind}"] for kind in kinds for num in ("", "num_")}


_KINDS = {
    "psum": "all_reduce",
    "all_gather": "all_gather",
    "reduce_scatter": "reduce_scatter",
    "all_to_all": "reduce_scatter",
}


def _axes(eqn: Any) -> set[str]:
    axes = eqn.params.get("axes", eqn.params.get("axis_name", ()))
    return {axes} if isinstance(axes, str) else set(axes)


def _nbytes(atom: Any) -> int:
    aval = atom.aval
    return int(np.prod(aval.shape, dtype=np.int64)) * jnp.dtype(aval.dtype).itemsize


def _counted(jaxpr: Any, times: int, inner: set[str]) -> list[Counter[str]]:
    """What the collectives of a jaxpr, run so many times, put in at each density level; the last holds for all further."""
    total: list[Counter[str]] = [Counter()]
    for eqn in jaxpr.eqns:
        for part in _parts(eqn, times, inner):
            longest = range(max(len(total), len(part)))
            total = [total[min(i, len(total) - 1)] + part[min(i, len(part) - 1)] for i in longest]
    return total


def _parts(eqn: Any, times: int, inner: set[str]) -> Iterator[list[Counter[str]]]:
    """The counts, as `_counted` returns them, that add up to those of an equation."""
    name = eqn.primitive.name
    if kind := next((kind for start, kind in _KINDS.items() if name.startswith(start)), None):
        if not _axes(eqn) <= inner:
            yield [Counter({kind: times * sum(map(_nbytes, eqn.invars)), f"num_{kind}": times})]
    elif eqn.params.get("branches_platforms"):  # an all-reduce, which on CPU is made of other collectives
        yield _counted(eqn.params["branches"][-1].jaxpr, times, inner)
    elif name == "cond":
        branches = [_counted(branch.jaxpr, times, inner) for branch in eqn.params["branches"]]
        if all(branch[-1] for branch in branches):  # the choice of the density level, which may be nested
            yield [counts for branch in branches for counts in branch]
        else:  # the choice between gathering a mask and keeping the old one
            yield max(branches, key=lambda x: x[-1]["num_all_reduce"] + x[-1]["num_all_gather"])
    else:
        inside = times * eqn.params.get("length", 1) if name == "scan" else times
        for value in eqn.params.values():
            for sub in value if isinstance(value, tuple | list) else (value,):
                if hasattr(part := getattr(sub, "jaxpr", sub), "eqns"):
                    yield _counted(part, inside, inner)
