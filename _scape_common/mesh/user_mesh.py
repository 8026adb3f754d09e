"""Finds the mesh of a user-defined step, and enters `shard_map` from its Auto or Explicit axes."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive
from jax.extend.mlir import ir
from jax.extend.mlir.dialects import sdy
from jax.interpreters import mlir
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, PartitionSpec

from _scape_common.mesh.axis import is_simulated
from _scape_common.mesh.replica import axes_in, drop_axes, restrict_specs
from _scape_common.typing import PyTree, Shaped, Specs


def is_bound(axes: tuple[str, ...]) -> bool:
    """Returns whether the caller already runs inside a `shard_map`, `pmap` or `vmap` over the axes."""
    try:
        lax.axis_size(axes)
    except NameError:
        return False
    return True


def find_mesh(axes: tuple[str, ...], tree: PyTree) -> AbstractMesh | None:
    """Returns the mesh of `jax.set_mesh` or of the arrays if it has `axes` as non-manual axes, and None otherwise."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty:
        meshes = (jax.typeof(x).sharding.mesh for x in jax.tree.leaves(tree) if isinstance(x, jax.Array))
        mesh = next((m for m in meshes if not m.empty), mesh)
    return None if mesh.empty or not set(axes) <= set(mesh.axis_names) - set(mesh.manual_axes) else mesh


def typed_spec(x: Shaped) -> PartitionSpec:
    """Returns the PartitionSpec in an array's type, which covers only Explicit axes."""
    return PartitionSpec(*jax.typeof(x).sharding.spec.partitions)


@contextlib.contextmanager
def on_mesh(mesh: AbstractMesh) -> Iterator[None]:
    """Sets the context's abstract mesh, even if the previous one has a different size."""
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())), jax.sharding.use_abstract_mesh(mesh):
        yield


def global_mesh(axes: tuple[str, ...]) -> AbstractMesh | None:
    """Returns the context's mesh as it is outside of the `shard_map` over `axes`, or None if they are not its axes."""
    mesh = jax.sharding.get_abstract_mesh()
    if not axes or is_simulated(axes):
        return None
    return mesh.update_axis_types(dict.fromkeys(axes, AxisType.Auto))


def worker_mesh(traced: Mesh | AbstractMesh, axes: tuple[str, ...]) -> AbstractMesh:
    """Returns the context's mesh, with its non-worker axes typed as they were in the mesh `traced`."""
    return _with_axis_types(jax.sharding.get_abstract_mesh(), traced, axes)


@functools.lru_cache(maxsize=64)
def _with_axis_types(mesh: AbstractMesh, traced: Mesh | AbstractMesh, axes: tuple[str, ...]) -> AbstractMesh:
    """Gives the axes of `mesh` their types in `traced`, except for `axes` and those that are manual already."""
    types = dict(zip(traced.axis_names, traced.axis_types or (), strict=True))
    if not types:
        return mesh
    unchanged = (*axes, *mesh.manual_axes)
    return mesh.update_axis_types({a: kind for a, kind in types.items() if a not in unchanged})


def on_context_mesh(x: jax.Array) -> jax.Array:
    """Replicates an array on the context's mesh, if its own has other types of axes, as inside `auto_axes`."""
    own, mesh = jax.typeof(x).sharding.mesh, jax.sharding.get_abstract_mesh()
    if own.empty or mesh.empty or own.axis_types == mesh.axis_types:
        return x
    return jax.reshard(x, NamedSharding(mesh, PartitionSpec()))


def localize_param(value: Any, axes: tuple[str, ...]) -> Any:
    """Rewrites a primitive's parameter for the inside of a worker, if it is a sharding or a tuple of them."""
    if isinstance(value, NamedSharding) and not value.mesh.empty:
        return value.update(mesh=worker_mesh(value.mesh, axes), spec=drop_axes(value.spec, axes))
    return tuple(localize_param(x, axes) for x in value) if type(value) is tuple else value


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


def reshard_explicit(tree: PyTree, specs: Specs) -> Any:
    """Reshards arrays according to `specs` along the Explicit axes of the context's mesh."""
    explicit = jax.sharding.get_abstract_mesh().explicit_axes
    return jax.reshard(tree, restrict_specs(specs, explicit))


def shard_map_workers(
    fn: Callable[..., Any], axes: tuple[str, ...], in_specs: tuple[Any, ...], out_specs: Specs
) -> Callable[..., Any]:
    """Wraps `fn` in a `shard_map` over the worker axes of the context's mesh, leaving the other axes to XLA.

    If a `shard_map` has Explicit axes beside its manual ones, XLA all-gathers every argument inside the worker. So the
    `shard_map` runs with those axes as Auto ones. They are Explicit again for `fn`, and for the caller's results.

    Args:
      in_specs: a PartitionSpec for each array, over the workers' axes and all Explicit ones.
      out_specs: over the workers' axes, as for `jax.shard_map`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    options: dict[str, Any] = {"axis_names": set(axes), "out_specs": out_specs, "check_vma": False}
    if not mesh.explicit_axes:
        return jax.shard_map(fn, in_specs=restrict_specs(in_specs, axes), **options)
    inner = [a for a in mesh.explicit_axes if a not in axes]
    as_auto = lambda tree: reshard_explicit(tree, PartitionSpec())  # noqa: E731
    # Auto axes erase the results' shardings inside a worker, so tracing `fn` notes them here for `call`.
    inner_specs: list[PartitionSpec] = []

    def with_explicit_axes(*args: Any) -> Any:
        outer_mesh = jax.sharding.get_abstract_mesh()
        with on_mesh(outer_mesh.update_axis_types(dict.fromkeys(inner, AxisType.Explicit))):
            results = fn(*reshard_explicit(args, in_specs))
            inner_specs[:] = map(typed_spec, jax.tree.leaves(results))
        return as_auto(results)

    def call(*args: Any) -> Any:
        with on_mesh(mesh.update_axis_types(dict.fromkeys(mesh.explicit_axes, AxisType.Auto))):
            mapped = jax.shard_map(with_explicit_axes, in_specs=restrict_specs(in_specs, axes), **options)
            results = mapped(*as_auto(args))
        leaf_specs, treedef = jax.tree.flatten(jax.tree.broadcast(out_specs, results))
        specs = []
        for out_spec, spec in zip(leaf_specs, inner_specs, strict=True):
            is_per_worker = len(out_spec) > 0
            specs.append(prepend_worker_axes(spec, axes) if is_per_worker else spec)
        return reshard_explicit(results, treedef.unflatten(specs))

    return call


def prepend_worker_axes(spec: PartitionSpec, axes: tuple[str, ...]) -> PartitionSpec:
    """Returns `spec` with its first dimension sharded over the worker axes, followed by the axes that it had."""
    first, *others = tuple(spec) or (None,)
    inner = () if first is None else (first,) if isinstance(first, str) else first
    return PartitionSpec((*axes, *(a for a in inner if a not in axes)), *others)


def propagation_barrier(tree: PyTree) -> Any:
    """Returns the arrays unchanged, but stops XLA from propagating shardings through them."""
    return jax.tree.map(_barrier_p.bind, tree)


def _lower_barrier(ctx: mlir.LoweringRuleContext, x: Any) -> list[Any]:
    if not jax.config.jax_use_shardy_partitioner:
        return [x]
    neither_way = ir.Attribute.parse("0 : i32")  # type: ignore[attr-defined]
    return [sdy.PropagationBarrierOp(x, neither_way).result]  # type: ignore[attr-defined]


_barrier_p = Primitive("propagation_barrier")
_barrier_p.def_impl(lambda x: x)
_barrier_p.def_abstract_eval(lambda x: x)
mlir.register_lowering(_barrier_p, _lower_barrier)
