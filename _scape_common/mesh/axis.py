"""Queries the worker axis from inside a mapped function, and types values as varying or replicated along it.

`shard_map`'s check_vma follows where values come from, not what they are. A moment that shares its buffer with a residual
counts as varying, although it is equal on all workers. Saying so costs nothing, and does nothing under check_vma=False.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

AxisName = str | tuple[str, ...] | None


def axis_tuple(axis_name: AxisName) -> tuple[str, ...]:
    """Normalizes an `axis_name` argument to a tuple of names."""
    return () if axis_name is None else (axis_name,) if isinstance(axis_name, str) else tuple(axis_name)


def axis_size(axis_name: AxisName, make: str) -> int:
    """Returns the number of workers on the axis, or 1 if `axis_name` is None.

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


def is_simulated(axis_name: AxisName) -> bool:
    """Returns whether the axis belongs to a `vmap`, so that its collectives send nothing."""
    mesh = jax.sharding.get_abstract_mesh()
    # On a shared device, an island's axis has the name of a mesh axis but a larger size.
    return any(a not in mesh.manual_axes or mesh.shape[a] != lax.axis_size(a) for a in axis_tuple(axis_name))


def varying_axes(x: jax.Array) -> frozenset[str]:
    """Returns the axes along which `shard_map` types `x` as varying. There are none without `check_vma` or in a vmap."""
    return jax.typeof(x).manual_axis_type.varying & set(jax.sharding.get_abstract_mesh().manual_axes)


def mark_varying(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Types `x` as varying between workers, if `shard_map` checks types at all."""
    axes = axis_tuple(axis_name)
    if not axes:
        return x
    typed = varying_axes(lax.axis_index(axes)) - varying_axes(x)
    return lax.pcast(x, tuple(a for a in axes if a in typed), to="varying")


def varying_like(x: jax.Array, other: jax.Array) -> jax.Array:
    """Types `x` as varying along the same axes as `other`, as loop carries and branches require."""
    return mark_varying(x, tuple(sorted(varying_axes(other))))


def as_varying_as(x: jax.Array, *others: Any) -> jax.Array:
    """Types `x` as varying along every axis along which one of the others varies, for `check_vma`."""
    axes = frozenset().union(*(jax.typeof(other).manual_axis_type.varying for other in others))
    missing = tuple(axes - jax.typeof(x).manual_axis_type.varying)
    return lax.pcast(x, missing, to="varying") if missing else x


def equally_varying(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Types all arrays as varying as the outputs of a kernel, which depend on all of them."""
    return [as_varying_as(x, *arrays) for x in arrays]


def varying_marker(axes: tuple[str, ...]) -> Callable[[Any], Any]:
    """Returns a function that types an array as varying along the axes, if `shard_map` checks such types at all."""
    manual = tuple(a for a in axes if a in jax.sharding.get_abstract_mesh().manual_axes)
    index_type = jax.eval_shape(lambda: lax.axis_index(manual)).manual_axis_type if manual else None
    if index_type is None or not index_type.varying:
        return lambda x: x

    def mark(x: Any) -> Any:
        missing = tuple(a for a in manual if a not in jax.typeof(x).manual_axis_type.varying)
        return lax.pcast(x, missing, to="varying") if missing else x

    return mark


def assume_replicated(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Marks `x` as replicated along the given axes, without checking or communicating.

    `shard_map` then types it as invariant. `vmap` keeps the first worker's value, and computes its dependents once.
    """
    axes = tuple(
        a for a in axis_tuple(axis_name) if is_simulated(a) or a in jax.typeof(x).manual_axis_type.varying
    )
    return _assume_replicated_p.bind(x, axes=axes) if axes else x


def _assume_replicated_abstract_eval(
    x: jax.core.ShapedArray, *, axes: tuple[str, ...]
) -> jax.core.ShapedArray:
    kept = x.manual_axis_type.varying - set(axes)
    return x.update(manual_axis_type=x.manual_axis_type.update(varying=kept))


def _assume_replicated_batcher(
    axis: Any, values: list[jax.Array], dimensions: list[int | None], *, axes: tuple[str, ...]
) -> tuple[jax.Array, int | None]:
    (x,), (dimension,) = values, dimensions
    if axis.name in axes and dimension is not None:
        x, dimension = lax.index_in_dim(x, 0, dimension, keepdims=False), None
    others = tuple(a for a in axes if a != axis.name)
    return _assume_replicated_p.bind(x, axes=others) if others else x, dimension


_assume_replicated_p = Primitive("equal_on_workers")
_assume_replicated_p.def_impl(lambda x, *, axes: x)
_assume_replicated_p.def_abstract_eval(_assume_replicated_abstract_eval)
mlir.register_lowering(_assume_replicated_p, lambda ctx, x, *, axes: [x])
batching.fancy_primitive_batchers[_assume_replicated_p] = _assume_replicated_batcher


def on_gpu() -> bool:
    """Returns whether the current trace is for GPUs, judging by the mesh or else by JAX's default backend."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return (jax.default_backend() if device is None else device.platform) in ("gpu", "cuda")
