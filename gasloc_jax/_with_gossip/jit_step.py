"""Jits one call of a step with gossip, in which each worker runs the user's step on its state and batch shard.

The mesh's other axes keep their types, so that XLA partitions the step over them as before.
"""

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.model_state import is_key, is_raw_key, per_worker_key, synchronize_state
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.mesh.replica import axes_in, restrict_specs
from _scape_common.mesh.retrace import constant_specs, map_with_retrace
from _scape_common.mesh.user_mesh import on_mesh, shard_map_workers
from _scape_common.typing import Shaped
from gasloc_jax._round.preflight import axes_of_collectives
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

        def abstract_arguments() -> tuple[Any, ...]:
            state = [
                _struct_like(x, x.shape[1:], spec[1:]) for x, spec in zip(leaves, state_specs, strict=True)
            ]
            return state, [
                _local_shard_struct(*match, axis_name) for match in zip(values, value_specs, strict=True)
            ]

        with on_mesh(mesh.abstract_mesh):
            new, *others = map_with_retrace(
                lambda take, consts: run_on_workers(take, consts, leaves, steps, values),
                step,
                axes,
                abstract_arguments,
                (_CommunicationError,),
            )
        return {i: new[i] for i in donated}, *others

    shardings = {i: NamedSharding(mesh, spec) for i, spec in enumerate(state_specs) if i not in constant}
    results = (shardings, NamedSharding(mesh, per_worker), None)
    return jax.jit(step_with_gossip, donate_argnums=(0, 1), out_shardings=results)


def _struct_like(x: Shaped, shape: Sequence[int], spec: Any) -> jax.ShapeDtypeStruct:
    """Returns a ShapeDtypeStruct with the dtype of `x` and the given shape and spec."""
    mesh = jax.sharding.get_abstract_mesh()
    sharding = NamedSharding(mesh, restrict_specs(PartitionSpec(*spec), mesh.explicit_axes))
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)


def _local_shard_struct(x: Shaped, spec: PartitionSpec, axis_name: str) -> jax.ShapeDtypeStruct:
    """Returns the ShapeDtypeStruct of one worker's shard of a value, with the global spec if its rows still divide."""
    mesh, shape = jax.sharding.get_abstract_mesh(), list(x.shape)
    for d, entry in enumerate(spec):
        if axis_name in axes_in(PartitionSpec(entry)):
            shape[d] //= mesh.shape[axis_name]
            if shape[d] % mesh.shape[axis_name]:
                spec = restrict_specs(spec, set(mesh.axis_names) - {axis_name})
    return _struct_like(x, shape, spec)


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
