"""Extends `jax.shard_map` to meshes with any axis types, and to workers that share devices."""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding

from _scape_common.mesh.replica import is_spec
from _scape_common.mesh.shared_map import shared_map
from _scape_common.mesh.shared_mesh import SharedMesh
from _scape_common.typing import Specs


def shard_map_any_mesh(
    fn: Callable,
    mesh: Any,
    in_specs: Specs,
    out_specs: Specs,
    *,
    results: Specs = None,
    apart: tuple[str, ...] = (),
    **options: Any,
) -> Callable:
    """Wraps `fn` like `jax.shard_map` for use inside `jax.jit`, accepting any mesh and any input shardings.

    Args:
      fn, mesh, in_specs, out_specs, **options: as for `jax.shard_map`.
      results: PartitionSpecs of the results, where `out_specs` leave out axes over which these are also sharded.
      apart: for a SharedMesh, see `shared_map`.
    """
    if isinstance(mesh, SharedMesh):
        return shared_map(fn, mesh, in_specs, out_specs, apart)
    # An abstract mesh comes from `tracing_mesh`, while the caller may have set the mesh of the real devices.
    if isinstance(mesh, AbstractMesh):

        def without_context(*args: Any) -> Any:
            with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):
                return jax.shard_map(fn, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options)(*args)

        return without_context
    types = (AxisType.Auto,) * len(mesh.axis_names)
    if mesh.axis_types == types:
        return jax.shard_map(fn, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options)
    # On Explicit axes, the default of jax.make_mesh, an array's type includes its sharding. JAX would reject inputs with
    # another sharding, and could not trace a model whose operations lack `out_sharding`.
    automatic = Mesh(mesh.devices, mesh.axis_names, axis_types=types)
    fn = jax.shard_map(fn, mesh=automatic, in_specs=in_specs, out_specs=out_specs, **options)
    specs = out_specs if results is None else results
    shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs, is_leaf=is_spec)
    return jax.sharding.auto_axes(fn, out_sharding=shardings)
