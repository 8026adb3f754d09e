"""Converts a saved state to another number of workers, without gathering all of them on any device.

Each saved leaf is sharded as it will be afterwards, so that a process reads only a few workers. An array's shards must be
equally large, so it is read with padding, which the program cuts off again.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.mesh.replica import axes_in

Resize = Callable[[Any, Any], tuple[Any, Any]]


def make_resize(resize: Resize, saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> tuple[Any, Any]:
    """Returns the padded abstract trees to read from the checkpoint, and a jitted function that converts them
    to `wanted`.

    `saved` and `wanted` map "params" and "opt_state" to abstract trees, for the old and the new number of
    workers.
    """
    padded = jax.tree.map(_pad, saved, wanted)

    def unpad(x: jax.Array, old: Any, read: Any) -> jax.Array:
        if x.shape == old.shape:
            return x
        return jax.lax.with_sharding_constraint(x[tuple(map(slice, old.shape))], read.sharding)

    def convert(items: dict[str, Any]) -> dict[str, Any]:
        items = jax.tree.map(unpad, items, saved, padded)
        params, opt_state = resize(items["params"], items["opt_state"])
        return {"params": params, "opt_state": opt_state}

    return padded, jax.jit(convert, out_shardings=jax.tree.map(lambda x: x.sharding, wanted))


def keep_means(wanted: Any) -> Resize:
    """Returns a resize to the optimizer state `wanted`, for a state whose leaves differ only in their axis of workers."""

    def resize(x: jax.Array, like: Any) -> jax.Array:
        return x if x.shape == like.shape else resize_worker_axis(x, like.shape[0])

    return lambda params, opt_state: (params, jax.tree.map(resize, opt_state, wanted))


def _pad(old: Any, new: Any) -> Any:
    """Returns the abstract leaf `old`, padded where needed so that the sharding of `new` divides it."""
    if old.shape == new.shape or old.ndim != new.ndim or not isinstance(new.sharding, NamedSharding):
        return old
    if new.sharding.is_fully_replicated:  # as in a single island, whose devices should share the old workers
        return old
    mesh, spec, shape = new.sharding.mesh, new.sharding.spec, list(old.shape)
    for axis, entry in enumerate(spec):
        shards = math.prod(mesh.shape[x] for x in axes_in(PartitionSpec(entry)))
        shape[axis] += -shape[axis] % shards  # up to the next multiple
    return jax.ShapeDtypeStruct(shape, old.dtype, sharding=NamedSharding(mesh, spec))
