"""Code that was written for a whole mesh, run inside one worker.

Inside shard_map JAX refuses a sharding constraint or an `out_sharding` that names the workers' axis, and any array of an
Explicit mesh that a function closes over. Such a function is traced outside, where all this is allowed, and its operations
are then repeated inside, with the workers' axis taken out of their shardings.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.extend import source_info_util
from jax.extend.core import Literal, jaxprs_in_params
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from pallas_kernels.workers._mesh.replica import axes_in
from pallas_kernels.workers._mesh.user_mesh import is_bound, on_mesh, typed_spec

_LATER = "(workers)"  # in a trace outside of the workers, the axis that stands for theirs


def sum_over_workers(tree: Any, axes: tuple[str, ...]) -> Any:
    """`lax.psum` for a function that `in_workers` runs."""
    return jax.lax.psum(tree, axes if is_bound(axes) else _LATER)


def in_workers(
    mapped: Callable[[Callable[..., Any], list[Any]], Any],
    fn: Callable[..., Any],
    axes: tuple[str, ...],
    like: Callable[[], tuple[Any, ...]],
    final: tuple[type[Exception], ...] = (),
) -> Any:
    """`mapped` of a user's function: of the function itself if it can run inside a worker, else of its retraced form.

    Args:
      mapped: (a function of (constants, *arguments), the constants) -> its results on all workers.
      fn, axes, like: as for `_retraced`; `like` makes the arguments.
      final: errors that tracing it elsewhere would only hide.
    """
    try:
        direct = jax.jit(lambda: mapped(lambda _, *args: fn(*args), []), inline=True)
        _check_constraints(direct.trace().jaxpr.jaxpr, axes)
        return direct()
    except final:
        raise
    except Exception as error:
        try:
            inside, consts = _retraced(fn, axes, *like())
        except Exception:  # it is wrong there too, and the first error is the plainer one
            raise error from None
    return mapped(inside, consts)


def _check_constraints(jaxpr: Any, axes: tuple[str, ...]) -> None:
    """Raises ValueError if a sharding constraint names the workers' axis. Of a NamedSharding JAX says so only later."""
    for eqn in jaxpr.eqns:
        is_constraint = eqn.primitive.name == "sharding_constraint"
        spec = getattr(eqn.params.get("sharding"), "spec", ()) if is_constraint else ()
        named = axes_in(PartitionSpec(*(x for x in spec if x is not PartitionSpec.UNCONSTRAINED)))
        if set(named) & set(axes):
            raise ValueError(f"a sharding constraint inside a worker names the workers' axis: {spec}.")
        for called in jaxprs_in_params(eqn.params):
            _check_constraints(called, axes)


def _retraced(
    fn: Callable[..., Any], axes: tuple[str, ...], *like: Any
) -> tuple[Callable[..., Any], list[Any]]:
    """(a function of (constants, *arguments) for use inside a worker, the constants: the arrays that `fn` closes over).

    Args:
      fn: is not differentiated afterwards, and makes no use of collectives but `sum_over_workers`.
      axes: the workers' axes in the mesh of the context.
      *like: its arguments in one worker, as ShapeDtypeStructs whose shardings have their specs.

    Raises:
      Whatever `fn` raises.
    """
    errors = []
    for mesh in _meshes(axes):
        try:
            with on_mesh(mesh):
                typed = jax.tree.map(
                    lambda x, mesh=mesh: _like(x, NamedSharding(mesh, x.sharding.spec)), like
                )
                trace = jax.make_jaxpr(lambda *args: fn(*args), axis_env=[(_LATER, 1)], return_shape=True)
                closed, results = trace(*typed)
        except Exception as error:
            errors.append(error)
            continue

        def inside(consts: list[Any], *args: Any, jaxpr: Any = closed.jaxpr, results: Any = results) -> Any:
            return jax.tree.structure(results).unflatten(_repeat(jaxpr, axes, consts, *jax.tree.leaves(args)))

        return inside, list(closed.consts)
    raise errors[-1]


def _meshes(axes: tuple[str, ...]) -> Iterator[AbstractMesh]:
    """First a mesh of one worker, over which any number of rows divides; then the user's, which closed-over arrays need."""
    mesh = jax.sharding.get_abstract_mesh()
    yield mesh.update(axis_sizes=tuple(1 if a in axes else n for a, n in mesh.shape.items()))
    yield mesh


def _here(traced: Any, axes: tuple[str, ...]) -> AbstractMesh:
    """The present mesh, whose other axes have the types that they had in a mesh of the trace, as under `auto_axes`."""
    types = {a: kind for a, kind in zip(traced.axis_names, traced.axis_types, strict=True) if a not in axes}
    return jax.sharding.get_abstract_mesh().update_axis_types(types)


def _like(x: Any, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding, weak_type=x.weak_type)


def _without(spec: PartitionSpec, axes: tuple[str, ...]) -> PartitionSpec:
    def entry(names: Any) -> Any:
        if names is PartitionSpec.UNCONSTRAINED:
            return names
        return tuple(a for a in axes_in(PartitionSpec(names)) if a not in axes) or None

    return PartitionSpec(*map(entry, spec))


def _repeat(jaxpr: Any, axes: tuple[str, ...], consts: list[Any], *args: Any) -> list[Any]:
    """The results of a jaxpr, each of whose operations is bound anew in the present context."""
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], [*consts, *args], strict=True))

    def read(atom: Any) -> Any:
        # As a bare array: the type of a literal may name the mesh of its trace.
        aval = atom.aval
        return np.asarray(atom.val, aval.dtype) if isinstance(atom, Literal) else values[atom]

    for eqn in jaxpr.eqns:
        names = source_info_util.current_name_stack() + eqn.source_info.name_stack
        mesh = _here(eqn.ctx.cur_abstract_mesh, axes)
        with source_info_util.user_context(eqn.source_info.traceback, name_stack=names), on_mesh(mesh):
            results = _operation(eqn, axes, [read(atom) for atom in eqn.invars])
        values.update(zip(eqn.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def _operation(eqn: Any, axes: tuple[str, ...], args: list[Any]) -> Any:
    params, name = eqn.params, eqn.primitive.name
    if name.startswith(("custom_jvp_call", "custom_vjp_call")):  # their rules are not needed any more
        return _function(params["call_jaxpr"], axes)(*args)
    if name == "shard_map":
        manual = set(params.get("newly_manual_axes", params.get("manual_axes"))) - set(axes)
        body = _function(params["jaxpr"], axes)
        if not manual:
            return body(*args)
        specs: Any = {k: tuple(_without(s, axes) for s in params[k]) for k in ("in_specs", "out_specs")}
        return jax.shard_map(lambda *x: tuple(body(*x)), axis_names=manual, check_vma=False, **specs)(*args)
    if params.get("axes") == (_LATER,):
        return jax.lax.psum(args, axes)
    if name in ("pvary", "psum", "psum_invariant") and any(isinstance(a, str) for a in params["axes"]):
        raise ValueError(
            "a loss function whose sharding annotations name the workers' axis cannot use collectives. Take that axis out "
            "of the annotations."
        )
    # The jaxpr of a kernel has references in place of arrays, and no shardings.
    moved = params if name == "pallas_call" else {key: _moved(x, axes) for key, x in params.items()}
    results = eqn.primitive.bind(*args, **eqn.primitive.get_bind_params(moved))
    return results if eqn.primitive.multiple_results else [results]


def _function(program: Any, axes: tuple[str, ...]) -> Callable[..., list[Any]]:
    """A jaxpr, closed or not, as a function."""
    return functools.partial(
        _repeat, getattr(program, "jaxpr", program), axes, getattr(program, "consts", [])
    )


def _moved(value: Any, axes: tuple[str, ...]) -> Any:
    """A parameter of an operation, for the present mesh and without the workers' axes."""
    if isinstance(value, NamedSharding) and not value.mesh.empty:
        return value.update(mesh=_here(value.mesh, axes), spec=_without(value.spec, axes))
    if type(value) is tuple:
        return tuple(_moved(x, axes) for x in value)
    if not hasattr(value, "eqns"):
        return value
    avals = [v.aval for v in getattr(value, "jaxpr", value).invars]
    like = [
        _like(x, NamedSharding(_here(x.sharding.mesh, axes), _without(x.sharding.spec, axes))) for x in avals
    ]
    closed = jax.make_jaxpr(_function(value, axes))(*like)
    return closed if hasattr(value, "consts") else closed.jaxpr


def constant_specs(consts: list[Any], axes: tuple[str, ...]) -> list[PartitionSpec]:
    """Where the constants of `in_workers` lie inside a worker.

    Raises:
      ValueError: one is divided over the workers, as a batch is.
    """
    specs = [typed_spec(x) for x in consts]
    for x, spec in zip(consts, specs, strict=True):
        if set(axes_in(spec)) & set(axes):
            raise ValueError(
                f"the loss function must get all of the batch as arguments, but it closes over {jax.typeof(x)}, which is "
                "divided over the workers. Pass that array as an argument."
            )
    return specs
