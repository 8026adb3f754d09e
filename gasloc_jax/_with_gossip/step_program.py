"""The program of one call of a step with gossip: each worker takes the user's step on its own state and its rows.

The mesh's other axes stay as they are, so that XLA divides the step over them as it did before.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.model_state import is_key, is_raw_key, per_worker_key, synchronize_state
from _scape_common.mesh.replica import axes_in, restrict_specs
from _scape_common.mesh.retrace import constant_specs, map_with_retrace
from _scape_common.mesh.user_mesh import on_mesh, shard_map_workers
from gasloc_jax._round.preflight import axes_of_collectives
from gasloc_jax._round.worker_round import with_axis, without_axis
from gasloc_jax._with_gossip.own_step import OwnStep


class _Communicates(ValueError):
    """The step has a collective over the workers."""


def step_program(
    step: OwnStep,
    mesh: Mesh,
    axis_name: str,
    of_state: Sequence[PartitionSpec],
    of_values: Sequence[PartitionSpec],
) -> Any:
    """The jitted (state, steps taken, values) -> (state, steps taken, (scalar results, other results)) of all workers.

    Communicates one all-reduce of the scalar results.

    Args:
      of_state, of_values: where the arrays of the state, (W, ...), and the step's other values lie.
    """
    step, own, axes = step.without_jit(), PartitionSpec(axis_name), (axis_name,)

    def mapped(take: Callable[..., Any], consts: list[Any], *args: Any) -> Any:
        traced_once = jax.jit(take, inline=True)

        def of_one_worker(consts: list[Any], leaves: Any, steps: jax.Array, values: Any) -> Any:
            worker, leaves = lax.axis_index(axis_name), without_axis(leaves)
            values = [
                x if spec else per_worker_key(x, worker) for x, spec in zip(values, of_values, strict=True)
            ]
            _check_alone(traced_once.trace(consts, leaves, values).jaxpr, axis_name)
            leaves, result = traced_once(consts, leaves, values)
            is_one = lambda x: not x.shape or is_raw_key(x)  # noqa: E731
            scalars = jax.tree.map(lambda x: _for_mean(x) if is_one(x) else None, result)
            others = jax.tree.map(lambda x: None if is_one(x) else x, result)
            return with_axis(leaves), steps + 1, (synchronize_state(scalars, axes), others)

        in_specs = (constant_specs(consts, axes), list(of_state), own, list(of_values))
        return shard_map_workers(of_one_worker, axes, in_specs, (own, own, (PartitionSpec(), own)))(
            consts, *args
        )

    def step_with_gossip(leaves: Any, steps: jax.Array, values: Any) -> Any:
        def like() -> tuple[Any, ...]:
            state = [_like(x, x.shape[1:], spec[1:]) for x, spec in zip(leaves, of_state, strict=True)]
            return state, [_rows_of_one(*found, axis_name) for found in zip(values, of_values, strict=True)]

        with on_mesh(mesh.abstract_mesh):
            return map_with_retrace(
                lambda take, consts: mapped(take, consts, leaves, steps, values),
                step,
                axes,
                like,
                (_Communicates,),
            )

    results = ([NamedSharding(mesh, spec) for spec in of_state], NamedSharding(mesh, own), None)
    return jax.jit(step_with_gossip, donate_argnums=(0, 1), out_shardings=results)


def _like(x: Any, shape: Sequence[int], spec: Any) -> jax.ShapeDtypeStruct:
    """An argument of `map_with_retrace`: `x` in another shape."""
    mesh = jax.sharding.get_abstract_mesh()
    sharding = NamedSharding(mesh, restrict_specs(PartitionSpec(*spec), mesh.explicit_axes))
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)


def _rows_of_one(x: Any, spec: PartitionSpec, axis_name: str) -> jax.ShapeDtypeStruct:
    """One worker's part of a value, typed as the step knows the whole, where so few rows can be."""
    mesh, shape = jax.sharding.get_abstract_mesh(), list(x.shape)
    for d, entry in enumerate(spec):
        if axis_name in axes_in(PartitionSpec(entry)):
            shape[d] //= mesh.shape[axis_name]
            if shape[d] % mesh.shape[axis_name]:
                spec = restrict_specs(spec, set(mesh.axis_names) - {axis_name})
    return _like(x, shape, spec)


def _for_mean(x: jax.Array) -> jax.Array:
    """Counts become floats: those of one worker would not fit the means beside them."""
    is_kept = is_key(x) or is_raw_key(x) or jnp.issubdtype(x.dtype, jnp.inexact)
    return x if is_kept else x.astype(jnp.float32)


def _check_alone(jaxpr: Any, axis_name: str) -> None:
    if axis_name in axes_of_collectives(jaxpr):
        raise _Communicates(
            f"a step with gossip must not communicate over the workers' axis {axis_name!r}, got one that does: workers "
            "would not train alone between their exchanges. Remove its pmean or shard_map over that axis, and take "
            "gradients by jax.grad for an optimizer without that axis_name."
        )
