"""`jax.shard_map` on every mesh that JAX makes, whatever the types of its axes, and on workers that share devices."""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding

from pallas_kernels.workers._mesh.replica import is_spec
from pallas_kernels.workers._mesh.shared_map import shared_map
from pallas_kernels.workers._mesh.shared_mesh import SharedMesh


def mapped(
    fn: Callable,
    mesh: Any,
    in_specs: Any,
    out_specs: Any,
    *,
    results: Any = None,
    apart: tuple[str, ...] = (),
    **options: Any,
) -> Callable:
    """`fn` on each device of the mesh, for use inside `jax.jit`. Arguments may lie anywhere on it.

    Args:
      fn, mesh, in_specs, out_specs, **options: as for `jax.shard_map`.
      results: PartitionSpecs of the results, where `out_specs` leave out axes over which these are spread too.
      apart: for a SharedMesh, see `shared_map`.
    """
    if isinstance(mesh, SharedMesh):
        return shared_map(fn, mesh, in_specs, out_specs, apart)
    # An abstract mesh is of `for_tracing`; the caller may have set the mesh of the real devices.
    if isinstance(mesh, AbstractMesh):

        def without_context(*args: Any) -> Any:
            with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):
                return jax.shard_map(fn, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options)(*args)

        return without_context
    types = (AxisType.Auto,) * len(mesh.axis_names)
    if mesh.axis_types == types:
        return jax.shard_map(fn, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options)
    # On an explicit axis, the default of jax.make_mesh, the type of an array says how it is sharded: one that lies otherwise
    # is refused, and a model whose operations do not say where their results go cannot be traced.
    automatic = Mesh(mesh.devices, mesh.axis_names, axis_types=types)
    fn = jax.shard_map(fn, mesh=automatic, in_specs=in_specs, out_specs=out_specs, **options)
    specs = out_specs if results is None else results
    shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs, is_leaf=is_spec)
    return jax.sharding.auto_axes(fn, out_sharding=shardings)
