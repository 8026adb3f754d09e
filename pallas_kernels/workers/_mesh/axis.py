"""The workers' axis from inside a worker: its size, its kind, and values that are the same along it."""

from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir


def axis_size(axis_name: str | tuple[str, ...] | None, make: str) -> int:
    """Number of workers on the axis; 1 without an axis.

    make: the function that users should call instead, for the error.

    Raises:
      ValueError: the axis is not bound here.
    """
    if axis_name is None:
        return 1
    try:
        return lax.axis_size(axis_name)
    except NameError as error:
        raise ValueError(
            f"axis_name must name an axis of the surrounding shard_map or pmap, got {axis_name!r}, which is not bound here. "
            f"Use {make} (its init() makes the state), or call init and update inside a map over that axis."
        ) from error


def is_simulated(axis_name: str | tuple[str, ...] | None) -> bool:
    """Whether the axis is that of a vmap, so that nothing is sent over it."""
    axes = (axis_name,) if isinstance(axis_name, str) else axis_name or ()
    mesh = jax.sharding.get_abstract_mesh()
    # The workers of an island that shares a device have the name of its axis in the mesh of devices, but are more.
    return any(a not in mesh.manual_axes or mesh.shape[a] != lax.axis_size(a) for a in axes)


def alike(x: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    """`x`, which the caller knows to be the same along these axes; nothing is checked.

    shard_map then types it as such. A vmap keeps the first worker's, and computes what follows from it once.
    """
    axes = tuple(a for a in axes if is_simulated(a) or a in jax.typeof(x).manual_axis_type.varying)
    return _alike_p.bind(x, axes=axes) if axes else x


def _alike_type(x: Any, *, axes: tuple[str, ...]) -> Any:
    kept = x.manual_axis_type.varying - set(axes)
    return x.update(manual_axis_type=x.manual_axis_type.update(varying=kept))


def _alike_batched(
    axis: Any, values: Any, dimensions: Any, *, axes: tuple[str, ...]
) -> tuple[Any, int | None]:
    (x,), (dimension,) = values, dimensions
    if axis.name in axes and dimension is not None:
        x, dimension = lax.index_in_dim(x, 0, dimension, keepdims=False), None
    others = tuple(a for a in axes if a != axis.name)
    return _alike_p.bind(x, axes=others) if others else x, dimension


_alike_p = Primitive("equal_on_workers")
_alike_p.def_impl(lambda x, *, axes: x)
_alike_p.def_abstract_eval(_alike_type)
mlir.register_lowering(_alike_p, lambda ctx, x, *, axes: [x])
batching.fancy_primitive_batchers[_alike_p] = _alike_batched
