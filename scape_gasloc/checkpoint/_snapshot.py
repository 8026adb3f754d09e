"""Copies the state to host memory, so that the run can continue and reuse its buffers while a checkpoint is written."""

import collections
import functools
import json
import socket
from collections.abc import Collection, Mapping
from pathlib import Path

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, Sharding

from _scape_common.hosts.texts import of_all
from _scape_common.mesh.replica import axes_in
from scape_gasloc._available_memory import available_bytes


def copy_to_host(leaves: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
    """Returns copies of the arrays in pinned host memory, with each shard once per process. Communicates nothing.

    Accelerators copy by themselves, and are not waited for.
    """

    def copy(x: jax.Array) -> jax.Array:
        place = x.sharding.with_memory_kind("pinned_host")
        # On a CPU, `device_put` cannot copy what a program has offloaded.
        if x.sharding == place and _is_on_cpu(x):
            return jnp.copy(x)
        return jax.device_put(x, place, may_alias=False)

    return {path: copy(x) for path, x in without_replicas(leaves).items()}


def _is_on_cpu(array: jax.Array) -> bool:
    return all(device.platform == "cpu" for device in array.devices())


def without_replicas(leaves: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
    """Returns views of the arrays with duplicate local replicas dropped. Nothing is copied."""
    return {path: _dedupe(leaf) for path, leaf in leaves.items()}


def has_room_for_copies(arrays: Collection[jax.Array]) -> bool:
    """Returns whether a copy of CPU arrays fits in half the free memory of every host. It is True on accelerators.

    The other half is for the next step, which may have given back its working memory. All processes call it, and get the
    same answer: one that kept training would mistake those that wait for their writes for hung.
    """
    if not all(map(_is_on_cpu, arrays)):
        return True  # they pass through the host's memory in any case
    size = sum(shard.data.nbytes for array in arrays for shard in _dedupe(array).addressable_shards)
    reports = [json.loads(x) for x in of_all("room", json.dumps([_machine_id(), size, available_bytes()]))]
    needed: collections.Counter[str] = collections.Counter()
    for machine, size, _ in reports:
        needed[machine] += size
    return all(2 * needed[machine] <= available for machine, _, available in reports)


def _machine_id() -> str:
    """Returns an ID shared by all processes on one machine, even if their host names differ."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return socket.gethostname()


def _dedupe(array: jax.Array) -> jax.Array:
    """Returns a view of the array without duplicate replicas within a process."""
    deduped = _deduplicate_sharding(array.sharding)
    if deduped == array.sharding:
        return array
    if array.is_fully_replicated:
        kept = [array.addressable_data(0)]
    else:
        kept = [shard.data for shard in array.addressable_shards if shard.device in deduped.device_set]
    return jax.make_array_from_single_device_arrays(array.shape, deduped, kept, dtype=array.dtype)


@functools.cache
def _deduplicate_sharding(sharding: Sharding) -> Sharding:
    """Shrinks a sharding's replicated mesh axes as far as possible while every process keeps a device."""
    if not isinstance(sharding, NamedSharding):
        return sharding
    devices, names = sharding.mesh.devices, sharding.mesh.axis_names
    split = axes_in(sharding.spec)
    # Along a replicated axis, a slice of devices is kept only if it has a process that the earlier ones lack.
    for axis in (axis for axis, name in enumerate(names) if name not in split):
        kept: list[int] = []
        served: set[int] = set()
        for index in range(devices.shape[axis]):
            processes = {device.process_index for device in devices.take([index], axis).flat}
            if not processes <= served:
                kept.append(index)
                served |= processes
        devices = devices.take(kept, axis)
    same = devices.size == sharding.mesh.size
    return sharding if same else NamedSharding(Mesh(devices, names), sharding.spec)
