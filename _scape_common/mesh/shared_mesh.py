"""Defines a mesh with more workers than devices, so that one GPU or a laptop can simulate a cluster.

Arrays have the global shapes that they have with a device for each worker, so states are interchangeable between the two.
`shared_map` runs programs on such a mesh.
"""

import dataclasses
import math
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, PartitionSpec

from _scape_common.typing import Device


@dataclasses.dataclass(frozen=True)
class SharedMesh:
    """Describes workers that share devices. `shared_mesh` creates it.

    Attributes:
      mesh: the devices, with the same axis names; they all lie along the first axis.
      axis_sizes: workers along each axis.
      together: see `shared_mesh`.
    """

    mesh: Mesh
    axis_sizes: tuple[int, ...]
    together: bool = False

    @property
    def axis_names(self) -> tuple[str, ...]:
        return tuple(self.mesh.axis_names)

    @property
    def shape(self) -> dict[str, int]:
        return dict(zip(self.axis_names, self.axis_sizes, strict=True))

    @property
    def size(self) -> int:
        return math.prod(self.axis_sizes)


Workers = Mesh | SharedMesh


def shared_mesh(
    shape: Mapping[str, int], devices: Sequence[Device] | None = None, *, together: bool = False
) -> SharedMesh:
    """Creates a mesh of any number of workers on the available devices, for `make_train_step` and `make_round`.

    States have the same shapes as with one device per worker. With `together`, or if the loss function uses the workers'
    axis, it runs under `jax.vmap`, which some operations do not support and which changes the numbers drawn from `rbg`
    keys. On a CPU, call `keep_heap` first, and set `jax_num_cpu_devices` to the number of cores.

    Args:
      shape: workers along each axis, such as {"data": 8}, or {"worker": 4, "data": 2} for four islands of two.
      devices: of this process; the first axis is sharded over them. None takes all, but at most one for each entry of that
        axis.
      together: the workers of a device compute their gradients at once, in one batched program, which needs the activations
        of all. By default they run sequentially, which needs those of one.

    Raises:
      ValueError: a size is not a positive integer, the devices do not divide the first axis, or are of other processes.

    Example:
      >>> import jax, gasloc_jax
      >>> gasloc_jax.shared_mesh({"worker": 50, "data": 2}, jax.devices()[:1]).size
      100
    """
    sizes = tuple(shape.values()) if isinstance(shape, Mapping) else ()
    if not sizes or not all(_is_positive_int(size) for size in sizes):
        raise ValueError(
            f"workers must be integers >= 1 by the name of their axis, got {shape!r}. Use for example {{'data': 8}}."
        )
    (name, first), *others = shape.items()
    devices = jax.devices()[:first] if devices is None else list(devices)
    if any(device.process_index != jax.process_index() for device in devices):
        raise ValueError(
            "workers can only share the devices of one process, but some of these belong to other processes. Use a "
            "jax.sharding.Mesh with a device for each worker, or shared_mesh(..., jax.local_devices()) to train alone."
        )
    if not devices or first % len(devices):
        count = max(1, len(devices))
        raise ValueError(
            f"the {first} workers of axis {name!r} must be divided evenly over the devices, got {len(devices)} devices. Use "
            f"{-(-first // count) * count} workers, or shared_mesh({dict(shape)}, "
            f"jax.devices()[:{largest_divisor(first, count)}])."
        )
    grid = np.array(devices).reshape(-1, *[1] * len(others))
    mesh = Mesh(grid, tuple(shape), axis_types=(AxisType.Auto,) * len(sizes))
    return SharedMesh(mesh, tuple(map(int, sizes)), together)


def largest_divisor(number: int, limit: int) -> int:
    """Returns the largest divisor of `number` that is at most `limit`."""
    return next(n for n in range(min(number, limit), 0, -1) if number % n == 0)


def resolve_mesh(mesh: Workers | int, axis_name: Any) -> Workers:
    """Converts a `mesh` argument, which may be a number of workers, to a mesh. Devices are shared only if too few.

    Raises:
      ValueError: it is neither a mesh nor such a number, or a number comes with several axes.
    """
    if hasattr(mesh, "axis_names"):
        return mesh  # type: ignore[return-value]
    if not _is_positive_int(mesh):
        raise ValueError(
            f"mesh must be a mesh or a whole number of workers >= 1, got {mesh!r}. shared_mesh makes one of several axes."
        )
    if not isinstance(axis_name, str):
        raise ValueError(
            f"a number of workers makes a mesh with one axis, but axis_name is {axis_name!r}. Give one name, or pass a "
            "mesh."
        )
    if mesh == jax.device_count():  # also those of several processes
        return Mesh(np.array(jax.devices()), (axis_name,), axis_types=(AxisType.Auto,))
    shared = shared_mesh({axis_name: mesh})
    return shared.mesh if shared.mesh.size == mesh else shared


def device_mesh(workers: Workers) -> Mesh:
    """Returns the physical mesh on which the workers' arrays are placed."""
    return workers.mesh if isinstance(workers, SharedMesh) else workers


def result_sharding(workers: Workers, spec: PartitionSpec) -> NamedSharding:
    """Returns a sharding in the form that JAX gives to results, since an equivalent one would cause a recompilation."""
    is_one = isinstance(workers, SharedMesh) and workers.mesh.size == 1
    return NamedSharding(device_mesh(workers), PartitionSpec() if is_one else spec)


def tracing_mesh(workers: Workers) -> Mesh | AbstractMesh:
    """Returns a possibly abstract mesh with one device per worker, on which a trace shows what a cluster would send."""
    if isinstance(workers, SharedMesh):
        return AbstractMesh(workers.axis_sizes, workers.axis_names, workers.mesh.axis_types)
    return workers


def check_unshared(workers: Workers, option: str, is_given: bool) -> None:
    """Raises ValueError if an option that needs a device for each worker is given without one."""
    if is_given and isinstance(workers, SharedMesh):
        raise ValueError(
            f"{option} needs separate devices for each worker, got {workers.size} workers that share {workers.mesh.size}. "
            "Leave it out."
        )


def _is_positive_int(x: object) -> bool:
    return isinstance(x, numbers.Integral) and not isinstance(x, bool) and int(x) >= 1
