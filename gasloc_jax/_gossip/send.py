"""Sends pytrees along the graph that a traced index picks from a pool, inside `shard_map`."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.collectives import gloo
from _scape_common.collectives.hierarchical import replica_axes
from _scape_common.mesh.axis import is_simulated
from _scape_common.typing import PyTree
from gasloc_jax._gossip.buckets import pack
from gasloc_jax._gossip.graphs import Graph

# Each graph has a collective for each array. Beyond this many, their compile time outweighs the copy that packs the arrays.
_MAX_UNPACKED = 512


def has_varying_types(tree: PyTree, axis_name: str | None) -> bool:
    """Returns whether `shard_map` types the pytree as varying (`check_vma=True`), which grouped all-reduces reject."""
    return any(axis_name in jax.typeof(x).manual_axis_type.varying for x in jax.tree.leaves(tree))


def send(messages: Any, graphs: Sequence[Graph], index: jax.Array, axis: str | None) -> tuple[Any, ...]:
    """Sends messages along each permutation of graph `index`, and returns those received, with zeros for none."""
    checks_vma = has_varying_types(messages, axis)
    if is_simulated(axis):
        return _read_peer_messages(messages, graphs, index, axis)

    def branch(graph: Graph) -> Callable[[Any], tuple[Any, ...]]:
        def permute(x: Any) -> tuple[Any, ...]:
            return tuple(lax.ppermute(x, axis, pairs) for pairs in graph.messages)

        # gloo's faster form sums within pairs, for which check_vma has no types.
        if checks_vma or not graph.messages or not jax.tree.leaves(messages):
            return permute
        return lambda x: lax.platform_dependent(x, cpu=_make_gloo_sender(graph, axis), default=permute)

    if len(graphs) == 1:
        return branch(graphs[0])(messages)
    switch = functools.partial(lax.switch, index, [branch(graph) for graph in graphs])
    mesh = jax.sharding.get_abstract_mesh()
    # XLA would all-gather arrays that it has sharded itself in order to concatenate them.
    is_manual = all(size == 1 or name in mesh.manual_axes for name, size in mesh.shape.items())
    if len(graphs) * len(jax.tree.leaves(messages)) <= _MAX_UNPACKED or not is_manual:
        return switch(messages)
    buffers, unpack = pack(messages)
    return tuple(map(unpack, switch(buffers)))


def send_replicated(
    messages: Any, graphs: Sequence[Graph], index: jax.Array, axis: str | None, island_axis: str | None
) -> tuple[Any, ...]:
    """Sends messages that are replicated within a worker: each device sends one shard, and the receivers all-gather."""
    axes = (island_axis, *replica_axes()) if island_axis else tuple(replica_axes())
    devices = lax.axis_size(axes)

    def shard(x: jax.Array) -> jax.Array | None:
        if not x.size:
            return None
        if devices == 1:
            return x
        return jnp.pad(x.reshape(-1), (0, -x.size % devices)).reshape(devices, -1)[lax.axis_index(axes)]

    def gather(like: jax.Array, x: jax.Array) -> jax.Array:
        if not like.size:
            return like
        if devices == 1:
            return x
        return lax.all_gather(x, axes, tiled=True)[: like.size].reshape(like.shape)

    received = send(jax.tree.map(shard, messages), graphs, index, axis)
    return tuple(jax.tree.map(gather, messages, x) for x in received)


def _read_peer_messages(
    messages: Any, graphs: Sequence[Graph], index: jax.Array, axis_name: Any
) -> tuple[Any, ...]:
    """Emulates sending under `vmap`, where each worker indexes its peers' rows without a branch per graph."""
    source_table = jnp.asarray(np.stack([graph.sources() for graph in graphs]))  # (graphs, messages, W)
    sources = source_table[index, :, lax.axis_index(axis_name)]

    def row(source: jax.Array, x: jax.Array) -> jax.Array:
        return jnp.where(source < 0, jnp.zeros_like(x), lax.all_gather(x, axis_name)[source])

    return tuple(jax.tree.map(functools.partial(row, source), messages) for source in sources)


def _make_gloo_sender(graph: Graph, axis_name: str | None) -> Callable[[Any], tuple[Any, ...]]:
    """Returns a function that sends a pytree along the graph at full link speed under gloo, JAX's CPU collectives."""
    assert axis_name is not None
    pairs, matchings = graph.pairs(), graph.matchings()
    if pairs is not None:
        return lambda tree: (gloo.swap(tree, axis_name, pairs),)
    if matchings is not None:
        return lambda tree: gloo.swap_sequentially(tree, axis_name, *matchings)
    return lambda tree: gloo.permute_sequentially(tree, axis_name, graph.messages)
