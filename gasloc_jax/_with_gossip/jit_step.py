"""Jits one call of a step with gossip, in which each worker runs the user's step on its state and batch shard.

The mesh's other axes keep their types, so that XLA partitions the step over them as before.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Jaxpr, jaxprs_in_params
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.model_state import is_key, is_raw_key, per_worker_key, synchronize_state
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.mesh.replica import axes_in, drop_axes, restrict_specs
from _scape_common.mesh.user_mesh import constant_specs, on_mesh, shard_map_workers
from _scape_common.split.graph import SplitError
from _scape_common.split.tracing import Program, Tracing
from _scape_common.typing import Shaped
from gasloc_jax._round.preflight import axes_of_collectives
from gasloc_jax._with_gossip.batch_args import batch_axis
from gasloc_jax._with_gossip.flat_step import FlatStep


class _CommunicationError(ValueError):
    """The step has a collective over the workers."""


def jit_local_step(
    step: FlatStep,
    mesh: Mesh,
    axis_name: str,
    state_specs: Sequence[PartitionSpec],
    value_specs: Sequence[PartitionSpec],
    on_trace: Callable[[Jaxpr, int], None],
    constant: Collection[int] = (),
) -> Any:
    """Builds the jitted (state, step count, constant state, values) -> (state, step count, (scalars, other results)).

    Both parts of the state are dicts of arrays by their index. It communicates one all-reduce of the scalar results.

    Args:
      state_specs, value_specs: the shardings of the state's arrays (W, ...) and of the step's other values.
      on_trace: gets a worker's jaxpr, and the position among its arguments at which the state begins.
      constant: the indices of the arrays that are neither donated nor returned.
    """
    step, per_worker, axes = step.without_jit(), PartitionSpec(axis_name), (axis_name,)

    def run_on_workers(take: Callable[..., Any], consts: list[Any], *args: Any) -> Any:
        traced_once = jax.jit(take, inline=True)

        def on_worker(consts: list[Any], leaves: Any, steps: jax.Array, values: Any) -> Any:
            worker, leaves = lax.axis_index(axis_name), drop_leading_axis(leaves)
            values = [
                x if spec else per_worker_key(x, worker) for x, spec in zip(values, value_specs, strict=True)
            ]
            try:
                closed = traced_once.trace(consts, leaves, values).jaxpr
            except NameError as error:
                if not (match := re.search(r"unbound axis name: (\w+)", str(error))):
                    raise
                raise _CommunicationError(
                    f"the step communicates over the axis {match[1]!r}, as under pmap, but workers train alone between "
                    "their exchanges. Give that axis the size 1 by passing "
                    f"jax.vmap(step, None, None, axis_name={match[1]!r}, axis_size=1) to with_gossip."
                ) from error
            _check_no_worker_collectives(closed, axis_name)
            on_trace(closed.jaxpr, len(consts))
            leaves, result = traced_once(consts, leaves, values)
            is_scalar = lambda x: not x.shape or is_raw_key(x)  # noqa: E731
            scalars = jax.tree.map(lambda x: _to_averageable(x) if is_scalar(x) else None, result)
            others = jax.tree.map(lambda x: None if is_scalar(x) else x, result)
            return add_leading_axis(leaves), steps + 1, (synchronize_state(scalars, axes), others)

        in_specs = (constant_specs(consts, axes), list(state_specs), per_worker, list(value_specs))
        return shard_map_workers(
            on_worker, axes, in_specs, (per_worker, per_worker, (PartitionSpec(), per_worker))
        )(consts, *args)

    def step_with_gossip(donated: Any, steps: jax.Array, kept: Any, values: Any) -> Any:
        leaves = jax.tree.leaves(donated | kept)
        with on_mesh(mesh.abstract_mesh):
            direct = jax.jit(
                lambda: run_on_workers(lambda _, *args: step(*args), [], leaves, steps, values), inline=True
            )
            try:
                _check_annotations(direct.trace().jaxpr.jaxpr, axis_name)
            except _CommunicationError:
                raise
            except Exception as error:
                state = [
                    _struct_like(x, x.shape[1:], spec[1:])
                    for x, spec in zip(leaves, state_specs, strict=True)
                ]
                program = _trace_on_global_mesh(step, state, values, value_specs, axis_name, error)
                new, *others = run_on_workers(_as_function(program), program.consts(), leaves, steps, values)
            else:
                new, *others = direct()
        return {i: new[i] for i in donated}, *others

    shardings = {i: NamedSharding(mesh, spec) for i, spec in enumerate(state_specs) if i not in constant}
    results = (shardings, NamedSharding(mesh, per_worker), None)
    return jax.jit(step_with_gossip, donate_argnums=(0, 1), out_shardings=results)


def _struct_like(x: Shaped, shape: Sequence[int], spec: Any) -> jax.ShapeDtypeStruct:
    """Returns a ShapeDtypeStruct with the dtype of `x` and the given shape and spec."""
    mesh = jax.sharding.get_abstract_mesh()
    sharding = NamedSharding(mesh, restrict_specs(PartitionSpec(*spec), mesh.explicit_axes))
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)


class _AnnotationError(ValueError):
    """The step names the workers' axis in a sharding, which JAX does not take inside a worker."""


def _check_annotations(jaxpr: Jaxpr, axis_name: str) -> None:
    """Raises if the step inside the outer `shard_map` has a constraint or a `shard_map` that JAX would refuse later."""

    def check(jaxpr: Jaxpr, is_inside: bool) -> None:
        for eqn in jaxpr.eqns:
            if (
                is_inside
                and eqn.primitive.name in ("sharding_constraint", "shard_map")
                and _names_axis(eqn.params, axis_name)
            ):
                raise _AnnotationError(
                    f"the step's {eqn.primitive.name} names the workers' axis {axis_name!r}."
                )
            for called in jaxprs_in_params(eqn.params):
                check(called, is_inside or eqn.primitive.name == "shard_map")

    check(jaxpr, False)


def _names_axis(params: dict[str, Any], axis_name: str) -> bool:
    spec = getattr(params.get("sharding"), "spec", PartitionSpec())
    specs = [spec, *params.get("in_specs", ()), *params.get("out_specs", ())]
    return axis_name in params.get("newly_manual_axes", ()) or any(
        drop_axes(x, [axis_name]) != x for x in specs
    )


def _trace_on_global_mesh(
    step: FlatStep,
    state: list[Any],
    values: Sequence[Any],
    specs: Sequence[PartitionSpec],
    axis_name: str,
    error: Exception,
) -> Program:
    """Traces a step outside of `shard_map`, for one worker's rows. If that fails too, it raises the clearer `error`."""
    mesh = jax.sharding.get_abstract_mesh()
    row_axes = [batch_axis(spec, axis_name) if axis_name in axes_in(spec) else None for spec in specs]
    values = [_struct_like(x, x.shape, spec) for x, spec in zip(values, specs, strict=True)]
    workers = mesh.shape[axis_name]
    tracing = Tracing(step, (state, values), [None] * len(state) + row_axes, {axis_name: workers}, mesh)
    with contextlib.suppress(Exception):
        return tracing.part_program(tracing.rows // workers)
    # A shard_map that was given the global mesh has the right body only for the global batch.
    try:
        return tracing.global_program(tracing.rows)
    except SplitError as refusal:
        raise _CommunicationError(
            f"the step {refusal}, but workers train alone between their exchanges."
        ) from refusal
    except Exception:
        raise error from None


def _as_function(program: Program) -> Callable[..., Any]:
    """Returns one worker's function of (the program's constants, *the step's arguments)."""
    results = jax.tree.structure(program.trace.like)
    return lambda *args: results.unflatten(program.run_alone(jax.tree.leaves(args)))


def _to_averageable(x: jax.Array) -> jax.Array:
    """Casts integer results to float32, so that they are averaged like the others."""
    is_kept = is_key(x) or is_raw_key(x) or jnp.issubdtype(x.dtype, jnp.inexact)
    return x if is_kept else x.astype(jnp.float32)


def _check_no_worker_collectives(jaxpr: Jaxpr, axis_name: str) -> None:
    if axis_name in axes_of_collectives(jaxpr):
        raise _CommunicationError(
            f"the step communicates over the workers' axis {axis_name!r}, but workers train alone between their exchanges. "
            "Remove its pmean or shard_map over that axis, and take gradients by jax.grad for an optimizer without that "
            "axis_name. A BatchNorm must not have it either."
        )
