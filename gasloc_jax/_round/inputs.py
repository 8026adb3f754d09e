"""Builds the mesh of a round, and validates its batches and step counts before anything is compiled."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, Mesh

from _scape_common.arrays.trees import named_leaves
from _scape_common.checks import check_integer
from _scape_common.typing import Batch


def make_mesh(num_workers: int, island_size: int = 1, devices: Sequence[Any] | None = None) -> Mesh:
    """Builds a mesh of W workers with the axis "worker", and the axis "data" if each is an island of several devices.

    Args:
      num_workers: W.
      island_size: devices of one worker.
      devices: exactly num_workers * island_size of them; neighbours in the list share an island. None: jax.devices().

    Raises:
      ValueError: workers times island size are not the devices.

    Example:
      >>> import jax, gasloc_jax
      >>> gasloc_jax.make_mesh(1, devices=jax.devices()[:1]).axis_names
      ('worker',)
    """
    check_integer("num_workers", num_workers, 1, "One worker trains alone.")
    check_integer("island_size", island_size, 1, "1 is a worker of one device.")
    devices = jax.devices() if devices is None else list(devices)
    if len(devices) % island_size:
        raise ValueError(
            f"island_size must divide the {len(devices)} devices, got {island_size}. Use a divisor of {len(devices)}."
        )
    if num_workers * island_size != len(devices):
        raise ValueError(
            f"num_workers * island_size must be the number of devices, {len(devices)}, got {num_workers} * "
            f"{island_size}. Change one of them, or pass devices=."
        )
    shape, names = ((num_workers,), ("worker",))
    if island_size > 1:
        shape, names = (num_workers, island_size), ("worker", "data")
    return Mesh(np.array(devices).reshape(shape), names, axis_types=(AxisType.Auto,) * len(names))


def needs_synchronous_dispatch(mesh: Mesh) -> bool:
    """Returns whether each program must finish before the next is dispatched.

    With several virtual CPU devices in a process, rounds that are dispatched ahead have been seen to wait forever for each
    other's threads in a collective.
    """
    local = [d for d in mesh.devices.flat if d.process_index == jax.process_index()]
    return len(local) > 1 and local[0].platform == "cpu"


def check_batches(batches: Batch, num_workers: int, island_size: int) -> int:
    """Validates the shapes of a round's batches, and returns the number of steps that they hold.

    Raises:
      ValueError: leaves are not (W, H_max, batch, ...), differ in H_max, or do not divide over an island.
    """
    lengths: dict[str, int] = {}
    for name, leaf in named_leaves(batches):
        shape = jnp.shape(leaf)
        if len(shape) < (3 if island_size > 1 else 2) or shape[0] != num_workers:
            raise ValueError(
                f"batches must be arrays (workers, steps, batch, ...) with {num_workers} workers, got shape {shape} in "
                f"{name!r}. Stack the batches of each worker."
            )
        if island_size > 1 and shape[2] % island_size:
            raise ValueError(
                f"a batch must be divisible by the devices of an island, {island_size}, got {shape[2]} rows in {name!r}. "
                f"Use a multiple of {island_size}."
            )
        lengths[name] = shape[1]
    if len(set(lengths.values())) != 1:
        raise ValueError(
            f"all leaves of batches must hold equally many steps, got {lengths}. Cut or pad them."
        )
    return next(iter(lengths.values()))


def resolve_local_steps(
    local_steps: Any, *, num_workers: int, held: int, delay: int, wanted: int | None
) -> tuple[int, ...]:
    """Validates `local_steps`, and returns each worker's number of local steps H_i.

    Args:
      local_steps: H for all, or a list.
      held: the number of steps that the batches are for.
      delay: D, which all must exceed.
      wanted: the only number that the outer optimizer is defined for; None: any.

    Raises:
      ValueError: there are not W of them, or one is below 1 or breaks a bound above.
    """
    steps_of_each = [local_steps] * num_workers if np.ndim(local_steps) == 0 else list(local_steps)
    if len(steps_of_each) != num_workers:
        raise ValueError(
            f"local_steps must be one number or a list with one for each of the {num_workers} workers, got "
            f"{len(steps_of_each)} numbers. Give each worker its own."
        )
    for steps in steps_of_each:
        check_integer("local_steps", steps, 1, "Every worker takes at least one step a round.")
        if steps > held:
            raise ValueError(
                f"local_steps is {steps}, but the batches hold only {held} steps. Give more batches, or fewer local_steps."
            )
        if steps <= delay:
            raise ValueError(
                f"local_steps must be above the delay of {delay} steps, got {steps}. Use a smaller delay."
            )
        if wanted is not None and steps != wanted:
            raise ValueError(
                f"local_steps must be {wanted} for this outer optimizer, got {steps}. For more use local_dadam."
            )
    return tuple(int(steps) for steps in steps_of_each)
