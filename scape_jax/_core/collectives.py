"""Collectives over the workers' mesh axis.

With one worker, or without an axis, nothing is sent and everything else stays the same.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.workers._links import few_trips, gloo
from pallas_kernels.workers._mesh import axis, shared_map
from scape_jax._core.worker_types import AxisName, axes_of, equal_on_workers


def axis_size(axis_name: AxisName) -> int:
    """Number of workers on the axis; 1 without an axis.

    Raises:
      ValueError: the axis is not bound here.
    """
    return axis.axis_size(axis_name, "scape_jax.make_train_step")


def worker_index(axis_name: AxisName) -> jax.Array:
    """Number of this worker, from 0."""
    return lax.axis_index(axis_name) if axis_size(axis_name) > 1 else jnp.zeros((), jnp.int32)


def check_local(updates: Any, axis_name: AxisName) -> None:
    """Gradients must still be each worker's own: shard_map's check_vma sums those of replicated parameters silently.

    Raises:
      ValueError: the gradients were already summed over the axis.
    """
    if axis_size(axis_name) == 1:
        return
    axes = set(axes_of(axis_name))
    if not axes <= jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying:
        return  # check_vma=False: the types say nothing, and gradients are local.
    for leaf in jax.tree.leaves(updates):
        if not axes & jax.typeof(leaf).manual_axis_type.varying:
            raise ValueError(
                f"gradients must be each worker's own, got gradients already summed over {axis_name!r} (shard_map with "
                "check_vma=True does that for replicated parameters). Take them with respect to "
                f"jax.lax.pcast(params, {axis_name!r}, to='varying'), or use check_vma=False."
            )


def all_sum(tree: Any, axis_name: AxisName) -> Any:
    """The sum over workers of every array of the tree, in ONE psum."""
    if axis_name is None or axis_size(axis_name) == 1:
        return jax.tree.map(lambda x: equal_on_workers(x, axis_name), tree)
    if all(x.dtype != jnp.bfloat16 for x in jax.tree.leaves(tree)):
        return few_trips.psum(tree, axis_name)
    psum = functools.partial(lax.psum, axis_name=axis_name)
    return lax.platform_dependent(
        tree, cpu=functools.partial(_sum_in_parts, axis_name=axis_name), default=psum
    )


def _sum_in_parts(tree: Any, *, axis_name: str | tuple[str, ...]) -> Any:
    """`psum` whose bfloat16 arrays travel in that type: XLA on CPU widens an all-reduce of them to float32.

    Each worker adds up one part of all in float32 and rounds it once. The bytes are those of a ring all-reduce.
    """
    num_workers = axis_size(axis_name)
    leaves, treedef = jax.tree.flatten(tree)
    narrow = [i for i, x in enumerate(leaves) if x.dtype == jnp.bfloat16]
    flat = jnp.concatenate([leaves[i].reshape(-1) for i in narrow])
    parts = jnp.pad(flat, (0, -flat.size % num_workers)).reshape(num_workers, -1)
    # As integers, which no backend widens.
    parts = lax.bitcast_convert_type(parts, jnp.uint16)
    is_typed = jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying
    if is_typed or not isinstance(axis_name, str) or axis.is_simulated(axis_name):
        parts = lax.all_to_all(parts, axis_name, 0, 0)
    else:
        parts = gloo.all_to_all(parts, axis_name, num_workers)
    part = few_trips.added_in_order(lax.bitcast_convert_type(parts, jnp.bfloat16).astype(jnp.float32))
    bits = lax.bitcast_convert_type(part.astype(jnp.bfloat16), jnp.uint16)
    total = lax.bitcast_convert_type(all_gather(bits, axis_name), jnp.bfloat16).reshape(-1)
    sums = few_trips.psum([x for i, x in enumerate(leaves) if i not in narrow], axis_name)
    start = 0
    for i in narrow:
        x = leaves[i]
        sums.insert(i, total[start : start + x.size].reshape(x.shape))
        start += x.size
    return treedef.unflatten(sums)


def all_gather(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """(n,) on each worker -> (W, n), equal on all."""
    if axis_name is None or axis_size(axis_name) == 1:
        return equal_on_workers(x, axis_name)[None]
    if x.dtype == jnp.bfloat16:  # as integers, which no backend widens
        bits = lax.bitcast_convert_type(x, jnp.uint16)
        return lax.bitcast_convert_type(all_gather(bits, axis_name), jnp.bfloat16)
    if axis.is_simulated(axis_name):
        return shared_map.all_gather(x, axis_name)
    return few_trips.all_gather(x, axis_name)


def all_to_all(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """(W, n) on each worker -> (W, n): row w of every worker, on worker w."""
    return x if axis_size(axis_name) == 1 else lax.all_to_all(x, axis_name, 0, 0)


def reduce_scatter(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """(W, n) on each worker -> float32 (n,): the sum over the workers of row w, on worker w.

    bfloat16 travels in that type and is added in float32; the bytes are the same.
    """
    if axis_size(axis_name) == 1:
        return x[0].astype(jnp.float32)

    def add_here(x: jax.Array) -> jax.Array:
        narrow = x.dtype == jnp.bfloat16
        parts = lax.all_to_all(lax.bitcast_convert_type(x, jnp.uint16) if narrow else x, axis_name, 0, 0)
        wide = lax.bitcast_convert_type(parts, jnp.bfloat16).astype(jnp.float32) if narrow else parts
        return few_trips.added_in_order(wide)

    if x.dtype == jnp.bfloat16:
        return add_here(x)
    # Between processes on CPUs the reduce-scatter of jaxlib before 0.12 fails when one is 30 s late, and may add up wrongly.
    psum_scatter = functools.partial(lax.psum_scatter, axis_name=axis_name, scatter_dimension=0, tiled=False)
    return lax.platform_dependent(x, cpu=add_here, default=psum_scatter)
