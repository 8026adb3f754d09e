"""Provides the collectives over the worker axis.

With one worker, or without an axis, nothing is sent and everything else stays the same. `send_shards` explains `until`.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.collectives import gloo, low_latency
from _scape_common.collectives.hierarchical import send_shards
from _scape_common.mesh import axis, shared_map
from _scape_common.mesh.axis import AxisName, assume_replicated, axis_tuple
from _scape_common.typing import Grads, PyTree


def axis_size(axis_name: AxisName) -> int:
    """Returns the number of workers on the axis, or 1 if `axis_name` is None.

    Raises:
      ValueError: the axis is not bound here.
    """
    return axis.axis_size(axis_name, "scape_jax.make_train_step")


def worker_index(axis_name: AxisName) -> jax.Array:
    """Returns this worker's index, counted from 0."""
    return lax.axis_index(axis_name) if axis_size(axis_name) > 1 else jnp.zeros((), jnp.int32)


def check_local(updates: Grads, axis_name: AxisName) -> None:
    """Checks that gradients are still local, since `check_vma=True` silently sums those of replicated parameters.

    Raises:
      ValueError: the gradients were already summed over the axis.
    """
    if axis_size(axis_name) == 1:
        return
    axes = set(axis_tuple(axis_name))
    if not axes <= jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying:
        return  # check_vma=False: the types say nothing, and gradients are local.
    for leaf in jax.tree.leaves(updates):
        if not axes & jax.typeof(leaf).manual_axis_type.varying:
            raise ValueError(
                f"the gradients are already summed over {axis_name!r}, but the optimizer needs each worker's local ones. "
                "shard_map with check_vma=True sums those of replicated parameters. Take them with respect to "
                f"jax.lax.pcast(params, {axis_name!r}, to='varying'), or use check_vma=False."
            )


def all_reduce_sum(tree: PyTree, axis_name: AxisName, until: jax.Array | None = None) -> Any:
    """Sums every array of a pytree over the workers in a single `psum`."""
    if axis_name is None or axis_size(axis_name) == 1:
        return jax.tree.map(lambda x: assume_replicated(x, axis_name), tree)
    return send_shards(functools.partial(_psum, axis_name=axis_name), tree, until=until)


def _psum(tree: PyTree, axis_name: str | tuple[str, ...]) -> Any:
    if all(x.dtype != jnp.bfloat16 for x in jax.tree.leaves(tree)):
        return low_latency.psum(tree, axis_name)
    psum = functools.partial(lax.psum, axis_name=axis_name)
    cpu_psum = functools.partial(_psum_keeping_bfloat16, axis_name=axis_name)
    return lax.platform_dependent(tree, cpu=cpu_psum, default=psum)


def _psum_keeping_bfloat16(tree: PyTree, *, axis_name: str | tuple[str, ...]) -> Any:
    """All-reduces a pytree and sends bfloat16 arrays in that dtype, which XLA's CPU all-reduce would upcast.

    Each worker sums one shard in float32 and rounds it once. The bytes are those of a ring all-reduce.
    """
    num_workers = axis_size(axis_name)
    leaves, treedef = jax.tree.flatten(tree)
    bfloat16_leaves = [i for i, x in enumerate(leaves) if x.dtype == jnp.bfloat16]
    flat = jnp.concatenate([leaves[i].reshape(-1) for i in bfloat16_leaves])
    padded = jnp.pad(flat, (0, -flat.size % num_workers)).reshape(num_workers, -1)
    shards = lax.bitcast_convert_type(padded, jnp.uint16)  # No backend widens integers.
    # gloo's faster all-to-all takes one axis of real devices, and cannot be typed under check_vma.
    checks_vma = jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying
    if checks_vma or not isinstance(axis_name, str) or axis.is_simulated(axis_name):
        received = lax.all_to_all(shards, axis_name, 0, 0)
    else:
        received = gloo.all_to_all(shards, axis_name, num_workers)
    shard_sum = low_latency.sum_in_order(lax.bitcast_convert_type(received, jnp.bfloat16).astype(jnp.float32))
    bits = lax.bitcast_convert_type(shard_sum.astype(jnp.bfloat16), jnp.uint16)
    total = lax.bitcast_convert_type(all_gather(bits, axis_name), jnp.bfloat16).reshape(-1)
    sums = low_latency.psum([x for i, x in enumerate(leaves) if i not in bfloat16_leaves], axis_name)
    start = 0
    for i in bfloat16_leaves:
        sums.insert(i, total[start : start + leaves[i].size].reshape(leaves[i].shape))
        start += leaves[i].size
    return treedef.unflatten(sums)


def all_gather(x: jax.Array, axis_name: AxisName, until: jax.Array | None = None) -> jax.Array:
    """Gathers each worker's array (n,) into a replicated array (W, n)."""
    if axis_name is None or axis_size(axis_name) == 1:
        return assume_replicated(x, axis_name)[None]
    if x.dtype == jnp.bfloat16:  # as integers, which no backend widens
        bits = lax.bitcast_convert_type(x, jnp.uint16)
        return lax.bitcast_convert_type(all_gather(bits, axis_name, until), jnp.bfloat16)
    if axis.is_simulated(axis_name):
        return shared_map.all_gather(x, axis_name)
    return send_shards(functools.partial(_all_gather, axis_name=axis_name), x, until=until)


def _all_gather(x: jax.Array, axis_name: Any) -> jax.Array:
    """Lets two CPU processes swap large arrays. gloo's all-gather uses one direction at a time if either is late."""
    plain = functools.partial(low_latency.all_gather, axis_name=axis_name)
    if not _can_swap(x, axis_name) or low_latency.is_small_message(x.size * x.dtype.itemsize):
        return plain(x)
    return lax.platform_dependent(x, cpu=lambda x: _swap_rows(jnp.stack([x, x]), axis_name), default=plain)


def all_to_all(x: jax.Array, axis_name: AxisName, until: jax.Array | None = None) -> jax.Array:
    """Sends row w of each worker's array (W, n) to worker w."""
    if axis_size(axis_name) == 1:
        return x
    return send_shards(functools.partial(_all_to_all, axis_name=axis_name), x, 1, until)


def _all_to_all(x: jax.Array, axis_name: Any) -> jax.Array:
    """Lets two CPU processes use both directions of their link at once. More would pay a round trip for each peer."""
    plain = lambda x: lax.all_to_all(x, axis_name, 0, 0)  # noqa: E731
    if not _can_swap(x, axis_name):
        return plain(x)
    return lax.platform_dependent(x, cpu=functools.partial(_swap_rows, axis_name=axis_name), default=plain)


def _can_swap(x: jax.Array, axis_name: Any) -> bool:
    """Returns whether the workers are two CPU processes under `check_vma=False`, and `x` has something to swap."""
    is_pair = isinstance(axis_name, str) and axis_size(axis_name) == 2
    if not (is_pair and x.size and low_latency.is_between_processes(axis_name)):
        return False
    return not jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying


def _swap_rows(x: jax.Array, axis_name: str) -> jax.Array:
    """Computes the all-to-all of two workers by an all-reduce."""
    peer = 1 - lax.axis_index(axis_name)
    return x.at[peer].set(gloo.swap(x[peer], axis_name, ((0, 1),)))


def reduce_scatter(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Sums row w of all workers' arrays (W, n) on worker w, in float32.

    bfloat16 is upcast only after it was sent.
    """
    if axis_size(axis_name) == 1:
        return x[0].astype(jnp.float32)

    def reduce_by_all_to_all(x: jax.Array) -> jax.Array:
        if x.dtype != jnp.bfloat16:
            return low_latency.sum_in_order(lax.all_to_all(x, axis_name, 0, 0))
        bits = lax.all_to_all(lax.bitcast_convert_type(x, jnp.uint16), axis_name, 0, 0)
        return low_latency.sum_in_order(lax.bitcast_convert_type(bits, jnp.bfloat16).astype(jnp.float32))

    if x.dtype == jnp.bfloat16:
        return send_shards(reduce_by_all_to_all, x, 1)
    # On CPUs an all-to-all sends as many bytes, and gives the sum one order, whichever workers share a process.
    psum_scatter = functools.partial(lax.psum_scatter, axis_name=axis_name, scatter_dimension=0, tiled=False)
    reduce = functools.partial(lax.platform_dependent, cpu=reduce_by_all_to_all, default=psum_scatter)
    return send_shards(reduce, x, 1)


def scatter_to_owners(
    words: jax.Array, flags: jax.Array, axis_name: AxisName, until: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Sends row w of the packed words (W, n) and flags (W, f) to worker w, in a single all-to-all.

    Returns:
      (every worker's words for this shard, (W, n); the bitwise or of their flags, (f,)).
    """
    received = all_to_all(jnp.concatenate([words, flags], axis=1), axis_name, until)
    words, flags = jnp.split(received, [words.shape[1]], axis=1)
    return words, functools.reduce(jnp.bitwise_or, list(flags))


def gather_from_owners(
    words: jax.Array, flags: jax.Array, axis_name: AxisName, until: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Gathers each owner's packed words (n,) and flags (f,) into (W, n) and (W, f), in a single all-gather."""
    gathered = all_gather(jnp.concatenate([words, flags]), axis_name, until)
    words, flags = jnp.split(gathered, [words.size], axis=1)
    return words, flags
