"""Bytes that one worker sends in a step: by the optimizer's closed form, else counted from the jaxpr of its update."""

from collections.abc import Callable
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
    closed = jax.make_jaxpr(fn)(*args)
    counts = {
        f"{num}{kind}": 0 for kind in ("all_reduce", "all_gather", "reduce_scatter") for num in ("", "num_")
    }
    _add(closed.jaxpr, counts, 1, level, set(inner_axes))
    return counts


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


def _add(jaxpr: Any, counts: dict[str, int], times: int, level: int | None, inner: set[str]) -> None:
    """Adds what the collectives of a jaxpr, run so many times, put in."""
    for eqn in jaxpr.eqns:
        name = eqn.primitive.name
        kind = next((kind for start, kind in _KINDS.items() if name.startswith(start)), None)
        if kind and _axes(eqn) <= inner:
            continue
        if kind:
            counts[kind] += times * sum(_nbytes(v) for v in eqn.invars)
            counts[f"num_{kind}"] += times
        elif eqn.params.get("branches_platforms"):  # an all-reduce, which on CPU is made of other collectives
            _add(eqn.params["branches"][-1].jaxpr, counts, times, level, inner)
        elif name == "cond":
            branches: list[dict[str, int]] = []
            for branch in eqn.params["branches"]:
                branches.append(dict.fromkeys(counts, 0))
                _add(branch.jaxpr, branches[-1], times, level, inner)
            if all(any(branch.values()) for branch in branches):  # the choice of the density level
                chosen = branches[-1 if level is None else level]
            else:  # the choice between gathering a mask and keeping the old one
                chosen = max(branches, key=lambda x: x["num_all_reduce"] + x["num_all_gather"])
            for key, n in chosen.items():
                counts[key] += n
        else:
            inside = times * eqn.params.get("length", 1) if name == "scan" else times
            for value in eqn.params.values():
                for sub in value if isinstance(value, tuple | list) else (value,):
                    part = getattr(sub, "jaxpr", sub)
                    if hasattr(part, "eqns"):
                        _add(part, counts, inside, level, inner)
