"""Sums and gathers in few round trips between processes on CPUs. Elsewhere they are those of `lax`.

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

from pallas_kernels.workers._mesh.axis import alike, is_simulated

AxisName = str | tuple[str, ...]
# Smaller arrays are joined. The copy of a larger one would show on a fast link.
_JOINED_BYTES = 1 << 20
# For one worker. The ring is faster beyond what a link holds in a round trip: 250 KB at 100 Mbit/s and 20 ms.
_DIRECT_BYTES = 1 << 17
# What a worker may send beyond the bytes of a ring to save a round trip: less than a millisecond at 100 Mbit/s.
_SPARE_BYTES = 1 << 13


def is_between_processes(axis_name: AxisName) -> bool:
    """Whether collectives over the axis may go through gloo."""
    return jax.process_count() > 1 and jax.default_backend() == "cpu" and not is_simulated(axis_name)


def is_small(num_bytes: int) -> bool:
    """Whether a message for one worker should go straight to it."""
    return 0 < num_bytes <= _DIRECT_BYTES


def joined(function: Callable[[jax.Array], jax.Array], tree: Any) -> Any:
    """`jax.tree.map` of a function that treats all entries alike, with one call for all small arrays of a type."""
    leaves, treedef = jax.tree.flatten(tree)
    groups: dict[Any, list[int]] = {}
    for i, x in enumerate(leaves):
        groups.setdefault(x.dtype.name if x.size * x.dtype.itemsize < _JOINED_BYTES else i, []).append(i)
    results = {}
    for group in groups.values():
        arrays = [leaves[i] for i in group]
        if len(group) == 1:
            results[group[0]] = function(arrays[0])
            continue
        whole = function(jnp.concatenate([x.reshape(-1) for x in arrays]))
        parts = jnp.split(whole, np.cumsum([x.size for x in arrays[:-1]]))
        results |= {i: part.reshape(leaves[i].shape) for i, part in zip(group, parts, strict=True)}
    return treedef.unflatten([results[i] for i in range(len(leaves))])


def psum(tree: Any, axis_name: AxisName) -> Any:
    """`lax.psum` of a tree of arrays. Between processes it rounds differently, and may send up to 8 KiB more."""
    plain = functools.partial(lax.psum, axis_name=axis_name)
    if not is_between_processes(axis_name) or not jax.tree.leaves(tree):
        return plain(tree)
    # Those who count a program's bytes read the default branch.
    of_cpu = functools.partial(joined, functools.partial(_sum, axis_name=axis_name))
    return lax.platform_dependent(tree, cpu=of_cpu, default=plain)


def all_gather(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """`lax.all_gather`, typed as the same on all workers."""
    plain = functools.partial(lax.all_gather, axis_name=axis_name, to="invarying")
    if not is_between_processes(axis_name) or not _goes_directly(x, x.size, axis_name):
        return plain(x)
    return lax.platform_dependent(x, cpu=functools.partial(_to_all, axis_name=axis_name), default=plain)


def added_in_order(parts: jax.Array) -> jax.Array:
    """The sum over the first axis. XLA may order a reduction differently in another program."""
    return functools.reduce(jnp.add, list(parts))


def _goes_directly(x: jax.Array, part: int, axis_name: AxisName) -> bool:
    """Whether `part` entries of x for each worker go by an all-to-all. For two workers a ring is as short."""
    return lax.axis_size(axis_name) > 2 and is_small(part * x.dtype.itemsize)


def _sum(x: jax.Array, axis_name: AxisName) -> jax.Array:
    workers = lax.axis_size(axis_name)
    if x.dtype.itemsize == 4 and _goes_whole(4 * x.size, workers):
        return added_in_order(_to_all(x, axis_name))
    if x.dtype.itemsize != 4 or not _goes_directly(x, -(-x.size // workers), axis_name):
        return lax.psum(x, axis_name)
    parts = jnp.pad(x.reshape(-1), (0, -x.size % workers)).reshape(workers, -1)
    own = added_in_order(lax.all_to_all(parts, axis_name, 0, 0))
    return _to_all(own, axis_name).reshape(-1)[: x.size].reshape(x.shape)


def _goes_whole(size: int, workers: int) -> bool:
    """Whether each worker sends all these bytes to all, in one trip. For two workers a ring sends as many."""
    beyond_ring = size * (workers - 1) * (workers - 2) // workers
    return workers > 1 and is_small(size) and beyond_ring <= _SPARE_BYTES


def _to_all(x: jax.Array, axis_name: AxisName) -> jax.Array:
    copies = jnp.broadcast_to(x, (lax.axis_size(axis_name), *x.shape))
    axes = (axis_name,) if isinstance(axis_name, str) else axis_name
    return alike(lax.all_to_all(copies, axis_name, 0, 0), axes)
