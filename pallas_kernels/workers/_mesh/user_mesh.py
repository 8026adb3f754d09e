"""The mesh of a step that a user has written: finding it, and entering shard_map from its Auto or Explicit axes."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive
from jax.extend.mlir import ir
from jax.extend.mlir.dialects import sdy
from jax.interpreters import mlir
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from pallas_kernels.workers._mesh.replica import only


def is_bound(axes: tuple[str, ...]) -> bool:
    """Whether this code runs inside a worker already: in a shard_map, pmap or vmap over the axes."""
    try:
        lax.axis_size(axes)
    except NameError:
        return False
    return True


def mesh_with(axes: tuple[str, ...], tree: Any) -> AbstractMesh | None:
    """The mesh of `jax.set_mesh`, or else that of the arrays; None unless it has these axes, and they are not manual."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty:
        meshes = (jax.typeof(x).sharding.mesh for x in jax.tree.leaves(tree) if isinstance(x, jax.Array))
        mesh = next((m for m in meshes if not m.empty), mesh)
    return None if mesh.empty or not set(axes) <= set(mesh.axis_names) - set(mesh.manual_axes) else mesh


def typed_spec(x: Any) -> PartitionSpec:
    """Where the type of an array says that it lies, with an entry for each dimension. Types know only Explicit axes."""
    return PartitionSpec(*jax.typeof(x).sharding.spec)


@contextlib.contextmanager
def on_mesh(mesh: AbstractMesh) -> Iterator[None]:
    """Makes `mesh` that of the context, whatever the size of the one before."""
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())), jax.sharding.use_abstract_mesh(mesh):
        yield


def retyped(tree: Any, specs: Any) -> Any:
    """The arrays as those of the context's mesh, moved to where `specs` say along its Explicit axes."""
    explicit = jax.sharding.get_abstract_mesh().explicit_axes
    return jax.reshard(tree, only(specs, explicit))


def over_workers(
    fn: Callable[..., Any], axes: tuple[str, ...], in_specs: tuple[Any, ...], out_specs: Any
) -> Callable[..., Any]:
    """`fn` on each worker of the context's mesh. The other axes keep their type in it, and XLA divides the work over them.

    Args:
      in_specs: a PartitionSpec for each array, over the workers' axes and all Explicit ones.
      out_specs: over the workers' axes, as for `jax.shard_map`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    options: dict[str, Any] = {"axis_names": set(axes), "out_specs": out_specs, "check_vma": False}
    if not mesh.explicit_axes:
        return jax.shard_map(fn, in_specs=only(in_specs, axes), **options)
    inner = [a for a in mesh.explicit_axes if a not in axes]
    as_auto = lambda tree: retyped(tree, PartitionSpec())  # noqa: E731
    inner_specs: list[PartitionSpec] = []

    def typed_again(*args: Any) -> Any:
        around = jax.sharding.get_abstract_mesh()
        with on_mesh(around.update_axis_types(dict.fromkeys(inner, AxisType.Explicit))):
            results = fn(*retyped(args, in_specs))
            inner_specs[:] = map(typed_spec, jax.tree.leaves(results))
        return as_auto(results)

    # By way of Auto axes: with Explicit ones beside manual ones, JAX 0.10 gathers every argument inside the worker.
    def call(*args: Any) -> Any:
        with on_mesh(mesh.update_axis_types(dict.fromkeys(mesh.explicit_axes, AxisType.Auto))):
            results = jax.shard_map(typed_again, in_specs=only(in_specs, axes), **options)(*as_auto(args))
        outer, treedef = jax.tree.flatten(jax.tree.broadcast(out_specs, results))
        specs = [
            by_workers(spec, axes) if len(first) else spec
            for first, spec in zip(outer, inner_specs, strict=True)
        ]
        return retyped(results, treedef.unflatten(specs))

    return call


def by_workers(spec: PartitionSpec, axes: tuple[str, ...]) -> PartitionSpec:
    """The spec with its first dimension dealt to the workers, and then to the other axes that it had."""
    first, *others = tuple(spec) or (None,)
    inner = () if first is None else (first,) if isinstance(first, str) else first
    return PartitionSpec((*axes, *(a for a in inner if a not in axes)), *others)


def apart(tree: Any) -> Any:
    """The same arrays, but XLA does not conclude from where they lie on one side where they should on the other."""
    return jax.tree.map(_apart_p.bind, tree)


def _apart_lowered(ctx: Any, x: Any) -> list[Any]:
    if not jax.config.jax_use_shardy_partitioner:
        return [x]
    neither_way = ir.Attribute.parse("0 : i32")  # type: ignore[attr-defined]
    return [sdy.PropagationBarrierOp(x, neither_way).result]  # type: ignore[attr-defined]


_apart_p = Primitive("propagation_barrier")
_apart_p.def_impl(lambda x: x)
_apart_p.def_abstract_eval(lambda x: x)
mlir.register_lowering(_apart_p, _apart_lowered)
