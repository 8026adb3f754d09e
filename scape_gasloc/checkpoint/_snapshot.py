"""Copies the state to host memory, so that the run can continue and reuse its buffers while a checkpoint is written."""

import collections
import functools
import json
import socket
import threading
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, Sharding

from _scape_common.hosts.texts import of_all
from _scape_common.mesh.replica import axes_in
from scape_gasloc._available_memory import available_bytes


class Snapshot:
    """Holds a copy of a run's arrays in pinned host memory, with each shard stored once per process.

    On CPU devices later copies reuse the memory of the first one, since asking the system for new pages takes longer than
    filling them. Accelerators have a memory pool and copy by themselves, so `take` does not wait for them.
    """

    def __init__(self) -> None:
        self._copies: dict[str, jax.Array] = {}
        self._shapes: dict[str, jax.ShapeDtypeStruct] = {}
        # A program runs on one set of devices, so each set has its paths and the program that refills their copies.
        self._refills: list[tuple[list[str], Callable[..., list[jax.Array]]]] = []

    def take(self, leaves: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """Returns copies of the arrays, which are valid until the next `take`. Communicates nothing."""
        sources = without_replicas(leaves)
        places = {path: _pinned_host_sharding(source.sharding) for path, source in sources.items()}
        shapes = {path: _abstract_array(source, places[path]) for path, source in sources.items()}
        if self._refills and shapes == self._shapes:
            for paths, refill in self._refills:
                copies = refill([self._copies[path] for path in paths], [sources[path] for path in paths])
                self._copies.update(zip(paths, copies, strict=True))
            return dict(self._copies)
        if any(device.platform != "cpu" for leaf in sources.values() for device in leaf.devices()):
            return dict(jax.device_put(sources, places, may_alias=False))
        # On a CPU, `device_put` cannot copy what a program has offloaded.
        self._copies = {
            path: jnp.copy(x)
            if x.sharding == places[path]
            else jax.device_put(x, places[path], may_alias=False)
            for path, x in sources.items()
        }
        self._shapes, self._refills = shapes, []
        originals = {path: _abstract_array(source, source.sharding) for path, source in sources.items()}
        threading.Thread(target=self._compile_refills, args=(shapes, originals), name="copy").start()
        return dict(self._copies)

    def _compile_refills(
        self, copies: dict[str, jax.ShapeDtypeStruct], sources: Mapping[str, jax.ShapeDtypeStruct]
    ) -> None:
        """Compiles the programs that refill the copies, in the background."""
        groups: dict[frozenset[jax.Device], list[str]] = {}
        for path, copy in copies.items():
            groups.setdefault(frozenset(copy.sharding.device_set), []).append(path)
        refills: list[tuple[list[str], Callable[..., list[jax.Array]]]] = []
        for paths in groups.values():
            old = [copies[path] for path in paths]
            places = [copy.sharding for copy in old]
            refill = jax.jit(_copy, donate_argnums=0, keep_unused=True, out_shardings=places)
            refills.append((paths, refill.lower(old, [sources[path] for path in paths]).compile()))
        if self._shapes is copies:
            self._refills = refills


def without_replicas(leaves: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
    """Returns views of the arrays with duplicate local replicas dropped. Nothing is copied."""
    return {path: _dedupe(leaf) for path, leaf in leaves.items()}


def has_room_for_copies(arrays: Collection[jax.Array]) -> bool:
    """Returns whether a copy of CPU arrays fits in half the free memory of every host. It is True on accelerators.

    The other half is for the next step, which may have given back its working memory. All processes call it, and get the
    same answer: one that kept training would mistake those that wait for their writes for hung.
    """
    if any(device.platform != "cpu" for array in arrays for device in array.devices()):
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


def _abstract_array(array: jax.Array, sharding: Sharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(array.shape, array.dtype, sharding=sharding)


def _copy(old: list[jax.Array], new: list[jax.Array]) -> list[jax.Array]:
    """Copies `new` into the memory of `old`, which is donated."""
    return [jnp.copy(x) for x in new]


@functools.cache
def _pinned_host_sharding(sharding: Sharding) -> Sharding:
    return sharding.with_memory_kind("pinned_host")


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
