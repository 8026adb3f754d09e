"""Runs a function that was written for the global mesh inside `shard_map`, by re-evaluating its jaxpr.

Inside shard_map JAX refuses a sharding constraint or an `out_sharding` that names the workers' axis, and any array of an
Explicit mesh that a function closes over. Such a function is traced outside, where all this is allowed, and its operations
are then evaluated inside, with the worker axis removed from their shardings.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from _scape_common.jaxpr_interpreter import bind_equation, interpret, source_context
from _scape_common.mesh.replica import axes_in
from _scape_common.mesh.user_mesh import is_bound, on_mesh, typed_spec
from _scape_common.typing import PyTree, Shaped

_PLACEHOLDER_AXIS = "(workers)"  # stands for the worker axes in a trace outside of shard_map


def sum_over_workers(tree: PyTree, axes: tuple[str, ...]) -> Any:
    """Sums a pytree over the workers, inside a function that `map_with_retrace` runs."""
    return jax.lax.psum(tree, axes if is_bound(axes) else _PLACEHOLDER_AXIS)


def map_with_retrace(
    mapped: Callable[[Callable[..., Any], list[Any]], Any],
    fn: Callable[..., Any],
    axes: tuple[str, ...],
    like: Callable[[], tuple[Any, ...]],
    final: tuple[type[Exception], ...] = (),
) -> Any:
    """Runs a user's function on all workers, retracing it outside of `shard_map` if it cannot be traced inside.

    Args:
      mapped: (a function of (constants, *arguments), the constants) -> its results on all workers.
      fn, axes, like: as for `_retrace`; `like` makes the arguments.
      final: exception types that are raised at once, because retracing would only hide them.
    """
    try:
        direct = jax.jit(lambda: mapped(lambda _, *args: fn(*args), []), inline=True)
        _check_constraints(direct.trace().jaxpr.jaxpr, axes)
        return direct()
    except final:
        raise
    except Exception as error:
        try:
            per_worker, consts = _retrace(fn, axes, *like())
        except Exception:  # it fails outside too, and the first error is clearer
            raise error from None
    return mapped(per_worker, consts)


def _check_constraints(jaxpr: Jaxpr, axes: tuple[str, ...]) -> None:
    """Raises ValueError if a sharding constraint in the jaxpr names a worker axis, which JAX only reports later."""
    for eqn in jaxpr.eqns:
        is_constraint = eqn.primitive.name == "sharding_constraint"
        spec = getattr(eqn.params.get("sharding"), "spec", ()) if is_constraint else ()
        named = axes_in(PartitionSpec(*(x for x in spec if x is not PartitionSpec.UNCONSTRAINED)))
        if set(named) & set(axes):
            raise ValueError(
                f"a sharding constraint inside a worker names the workers' axis: {spec}. Take that axis out of the "
                "constraint."
            )
        for called in jaxprs_in_params(eqn.params):
            _check_constraints(called, axes)


def _retrace(
    fn: Callable[..., Any], axes: tuple[str, ...], *like: Any
) -> tuple[Callable[..., Any], list[Any]]:
    """Traces `fn` on the global mesh, and returns a per-worker function of (constants, *args) and those constants.

    Args:
      fn: is not differentiated afterwards, and makes no use of collectives but `sum_over_workers`.
      axes: the workers' axes in the mesh of the context.
      *like: its arguments in one worker, as ShapeDtypeStructs whose shardings have their specs.

    Raises:
      Whatever `fn` raises.
    """
    errors = []
    for mesh in _candidate_meshes(axes):
        try:
            with on_mesh(mesh):
                typed = jax.tree.map(
                    lambda x, mesh=mesh: _struct_with_sharding(x, NamedSharding(mesh, x.sharding.spec)), like
                )
                trace = jax.make_jaxpr(
                    lambda *args: fn(*args), axis_env=[(_PLACEHOLDER_AXIS, 1)], return_shape=True
                )
                closed, results = trace(*typed)
        except Exception as error:
            errors.append(error)
            continue

        def per_worker(
            consts: list[Any], *args: Any, jaxpr: Jaxpr = closed.jaxpr, results: Any = results
        ) -> Any:
            return jax.tree.structure(results).unflatten(
                _eval_in_worker(jaxpr, axes, consts, *jax.tree.leaves(args))
            )

        return per_worker, list(closed.consts)
    raise errors[-1]


def _candidate_meshes(axes: tuple[str, ...]) -> Iterator[AbstractMesh]:
    """Yields the meshes to trace on: a single worker's, which divides any batch, and the user's, for closed-over arrays."""
    mesh = jax.sharding.get_abstract_mesh()
    yield mesh.update(axis_sizes=tuple(1 if a in axes else n for a, n in mesh.shape.items()))
    yield mesh


def _mesh_with_traced_axis_types(traced: Mesh | AbstractMesh, axes: tuple[str, ...]) -> AbstractMesh:
    """Returns the current mesh, with its non-worker axes typed as they were in the mesh `traced`."""
    types = {a: kind for a, kind in zip(traced.axis_names, traced.axis_types, strict=True) if a not in axes}
    return jax.sharding.get_abstract_mesh().update_axis_types(types)


def _struct_with_sharding(x: Shaped, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding, weak_type=x.weak_type)


def _drop_axes_from_spec(spec: PartitionSpec, axes: tuple[str, ...]) -> PartitionSpec:
    def drop_axes(names: Any) -> Any:
        if names is PartitionSpec.UNCONSTRAINED:
            return names
        return tuple(a for a in axes_in(PartitionSpec(names)) if a not in axes) or None

    return PartitionSpec(*map(drop_axes, spec))


def _eval_in_worker(jaxpr: Jaxpr, axes: tuple[str, ...], consts: list[Any], *args: Any) -> list[Any]:
    """Evaluates a jaxpr that was traced on the global mesh inside one worker."""

    def evaluate(index: int, eqn: JaxprEqn, operands: list[Any]) -> list[Any]:
        with source_context(eqn), on_mesh(_mesh_with_traced_axis_types(eqn.ctx.cur_abstract_mesh, axes)):
            return _eval_equation_in_worker(eqn, axes, operands)

    # Literals become bare arrays, since their types may name the mesh of their trace.
    return interpret(jaxpr, [*consts, *args], evaluate, lambda x: np.asarray(x.val, x.aval.dtype))  # type: ignore[attr-defined]


def _eval_equation_in_worker(eqn: Any, axes: tuple[str, ...], args: list[Any]) -> Any:
    """Evaluates an equation that was traced on the global mesh inside one worker, without the worker `axes`."""
    params, name = eqn.params, eqn.primitive.name
    if name.startswith(("custom_jvp_call", "custom_vjp_call")):  # their rules are not needed any more
        return _as_worker_function(params["call_jaxpr"], axes)(*args)
    if name == "shard_map":
        manual = set(params.get("newly_manual_axes", params.get("manual_axes"))) - set(axes)
        body = _as_worker_function(params["jaxpr"], axes)
        if not manual:
            return body(*args)
        specs: Any = {
            k: tuple(_drop_axes_from_spec(s, axes) for s in params[k]) for k in ("in_specs", "out_specs")
        }
        return jax.shard_map(lambda *x: tuple(body(*x)), axis_names=manual, check_vma=False, **specs)(*args)
    if params.get("axes") == (_PLACEHOLDER_AXIS,):
        return jax.lax.psum(args, axes)
    if name in ("pvary", "psum", "psum_invariant") and any(isinstance(a, str) for a in params["axes"]):
        raise ValueError(
            "a loss function whose sharding annotations name the workers' axis cannot use collectives. Take that axis out "
            "of the annotations."
        )
    # The jaxpr of a kernel has references in place of arrays, and no shardings.
    moved = params if name == "pallas_call" else {key: _localize_param(x, axes) for key, x in params.items()}
    return bind_equation(eqn, args, moved)


def _as_worker_function(program: Any, axes: tuple[str, ...]) -> Callable[..., list[Any]]:
    """Turns an open or closed jaxpr into a function that runs inside one worker."""
    return functools.partial(
        _eval_in_worker, getattr(program, "jaxpr", program), axes, getattr(program, "consts", [])
    )


def _localize_param(value: Any, axes: tuple[str, ...]) -> Any:
    """Rewrites a primitive's parameter, such as a sharding or a sub-jaxpr, for the current mesh without the worker axes."""
    if isinstance(value, NamedSharding) and not value.mesh.empty:
        return value.update(
            mesh=_mesh_with_traced_axis_types(value.mesh, axes), spec=_drop_axes_from_spec(value.spec, axes)
        )
    if type(value) is tuple:
        return tuple(_localize_param(x, axes) for x in value)
    if not hasattr(value, "eqns"):
        return value
    avals = [v.aval for v in getattr(value, "jaxpr", value).invars]
    like = [
        _struct_with_sharding(
            x,
            NamedSharding(
                _mesh_with_traced_axis_types(x.sharding.mesh, axes),
                _drop_axes_from_spec(x.sharding.spec, axes),
            ),
        )
        for x in avals
    ]
    closed = jax.make_jaxpr(_as_worker_function(value, axes))(*like)
    return closed if hasattr(value, "consts") else closed.jaxpr


def constant_specs(consts: list[Any], axes: tuple[str, ...]) -> list[PartitionSpec]:
    """Returns the PartitionSpecs of the arrays that a retraced function closes over.

    Raises:
      ValueError: one is sharded over the workers, as a batch is.
    """
    specs = [typed_spec(x) for x in consts]
    for x, spec in zip(consts, specs, strict=True):
        if set(axes_in(spec)) & set(axes):
            raise ValueError(
                f"the loss function must get all of the batch as arguments, but it closes over {jax.typeof(x)}, which is "
                "sharded over the workers. Pass that array as an argument."
            )
    return specs
