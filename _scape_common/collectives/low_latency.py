"""Implements all-reduce and all-gather with few round trips between CPU processes, and defers to `lax` elsewhere.

gloo reduces each array of a tree by itself, around a ring, and each hop waits a round trip for the receiver to be ready: an
all-reduce of W workers takes 2 (W - 1) round trips for every array, and an all-gather W - 1. An all-to-all takes one, for
the same bytes. But it often uses one direction of a link at a time (see gloo.py), so only small messages travel that way.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.mesh.axis import assume_replicated, is_simulated
from _scape_common.typing import PyTree

AxisName = str | tuple[str, ...]
# Smaller arrays are concatenated into buckets. Copying a larger one would be noticeable on a fast link.
_MAX_BUCKETED_BYTES = 1 << 20
# Per destination. The ring is faster above the bandwidth-delay product, which is 250 KB at 100 Mbit/s and 20 ms.
_DIRECT_BYTES = 1 << 17
# A worker may send this much more than in a ring to save a round trip. It takes under a millisecond at 100 Mbit/s.
_SPARE_BYTES = 1 << 13


def is_between_processes(axis_name: AxisName) -> bool:
    """Returns whether collectives over the axis may cross CPU processes, and thus use gloo."""
    return jax.process_count() > 1 and jax.default_backend() == "cpu" and not is_simulated(axis_name)


def is_small_message(num_bytes: int) -> bool:
    """Returns whether a message is small enough to be sent directly instead of around a ring."""
    return 0 < num_bytes <= _DIRECT_BYTES


def map_bucketed(function: Callable[[jax.Array], jax.Array], tree: PyTree) -> Any:
    """Maps an elementwise function over a pytree, concatenating the small arrays of each dtype into one call."""
    leaves, treedef = jax.tree.flatten(tree)
    groups: dict[Any, list[int]] = {}
    for i, x in enumerate(leaves):
        is_small = x.size * x.dtype.itemsize < _MAX_BUCKETED_BYTES
        bucket_key = x.dtype.name if is_small else i  # A large array is alone in its group.
        groups.setdefault(bucket_key, []).append(i)
    results = {}
    for group in groups.values():
        arrays = [leaves[i] for i in group]
        if len(group) == 1:
            results[group[0]] = function(arrays[0])
            continue
        bucket = function(jnp.concatenate([x.reshape(-1) for x in arrays]))
        parts = jnp.split(bucket, np.cumsum([x.size for x in arrays[:-1]]))
        results |= {i: part.reshape(leaves[i].shape) for i, part in zip(group, parts, strict=True)}
    return treedef.unflatten([results[i] for i in range(len(leaves))])


def psum(tree: PyTree, axis_name: AxisName) -> Any:
    """All-reduces a pytree like `lax.psum`. Between CPU processes it sums in another order, and may send 8 KiB more."""
    plain = functools.partial(lax.psum, axis_name=axis_name)
    if not is_between_processes(axis_name) or not jax.tree.leaves(tree):
        return plain(tree)
    # Byte counts from a jaxpr read the default branch.
    on_cpu = functools.partial(map_bucketed, functools.partial(_all_reduce_on_cpu, axis_name=axis_name))
    return lax.platform_dependent(tree, cpu=on_cpu, default=plain)


def all_gather(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """All-gathers `x` like `lax.all_gather`, and types the result as replicated."""
    plain = functools.partial(lax.all_gather, axis_name=axis_name, to="invarying")
    if not is_between_processes(axis_name) or not _prefers_all_to_all(x, x.size, axis_name):
        return plain(x)
    return lax.platform_dependent(
        x, cpu=functools.partial(_all_gather_by_all_to_all, axis_name=axis_name), default=plain
    )


def sum_in_order(parts: jax.Array) -> jax.Array:
    """Sums over the first axis in a fixed order, since XLA may order a reduction differently in each program."""
    return functools.reduce(jnp.add, list(parts))


def _prefers_all_to_all(x: jax.Array, shard_size: int, axis_name: AxisName) -> bool:
    """Returns whether an all-to-all with `shard_size` entries per destination is faster than a ring."""
    return lax.axis_size(axis_name) > 2 and is_small_message(shard_size * x.dtype.itemsize)


def _all_reduce_on_cpu(x: jax.Array, axis_name: AxisName) -> jax.Array:
    workers = lax.axis_size(axis_name)
    if x.dtype.itemsize == 4 and _fits_one_round_trip(4 * x.size, workers):
        return sum_in_order(_all_gather_by_all_to_all(x, axis_name))
    if x.dtype.itemsize != 4 or not _prefers_all_to_all(x, -(-x.size // workers), axis_name):
        return lax.psum(x, axis_name)
    shards = jnp.pad(x.reshape(-1), (0, -x.size % workers)).reshape(workers, -1)
    reduced_shard = sum_in_order(lax.all_to_all(shards, axis_name, 0, 0))
    return _all_gather_by_all_to_all(reduced_shard, axis_name).reshape(-1)[: x.size].reshape(x.shape)


def _fits_one_round_trip(size: int, workers: int) -> bool:
    """Returns whether an all-reduce of `size` bytes is small enough to send the full array to every worker."""
    beyond_ring = size * (workers - 1) * (workers - 2) // workers
    return workers > 1 and is_small_message(size) and beyond_ring <= _SPARE_BYTES


def _all_gather_by_all_to_all(x: jax.Array, axis_name: AxisName) -> jax.Array:
    copies = jnp.broadcast_to(x, (lax.axis_size(axis_name), *x.shape))
    return assume_replicated(lax.all_to_all(copies, axis_name, 0, 0), axis_name)
