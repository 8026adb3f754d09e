"""Simulates ring, all-gather, all-to-all and pairwise collectives as sequences of phases over `Links`.

Each function takes the time when each worker can begin, `ready`, float64 (W,), and returns the time when it has received
everything. The links count the bytes.
"""

import numpy as np

from gasloc_jax import Graph, Pool
from scape_gasloc.network._links import Links


def ring_reduce_scatter(links: Links, ready: np.ndarray, operand_bytes: float) -> np.ndarray:
    """Simulates a ring reduce-scatter: W - 1 phases of n/W bytes per worker."""
    return ring_all_gather(links, ready, operand_bytes / links.workers)


def ring_all_gather(links: Links, ready: np.ndarray, shard_bytes: float) -> np.ndarray:
    """Simulates a ring all-gather: W - 1 phases of `shard_bytes` per worker."""
    source = np.arange(links.workers)
    return links.phases(ready, source, np.roll(source, -1), shard_bytes, links.workers - 1)


def ring_all_reduce(links: Links, ready: np.ndarray, operand_bytes: float) -> np.ndarray:
    """Combines a reduce-scatter and an all-gather: 2 (W-1) phases of n/W bytes. Every worker sends 2 (W-1)/W n bytes."""
    scattered = ring_reduce_scatter(links, ready, operand_bytes)
    return ring_all_gather(links, scattered, operand_bytes / links.workers)


def all_to_all(links: Links, ready: np.ndarray, shard_bytes: float) -> np.ndarray:
    """Takes W - 1 phases; in phase k each worker sends `shard_bytes` to the worker k places after it."""
    source = np.arange(links.workers)
    if links.alike and not np.ptp(ready):  # then every phase takes the same time
        return links.phases(ready, source, np.roll(source, -1), shard_bytes, links.workers - 1)
    for k in range(1, links.workers):
        ready = links.phase(ready, source, np.roll(source, -k), shard_bytes)
    return ready


def gossip_round(
    links: Links, ready: np.ndarray, pool: Pool, number: int, sent_bytes: float, halves: bool = False
) -> np.ndarray:
    """Simulates the exchange of round `number` over the graphs of `pool`, in which the busiest worker sends `sent_bytes`.

    On the complete graph it is a ring all-reduce, or with `halves` an all-to-all and an all-gather. Otherwise workers
    gossip along the round's graph. If they form groups, each group also exchanges shards internally before and after that.
    """
    if links.workers == 1:
        return ready
    if pool.all_reduce:
        shard_bytes = sent_bytes / (2 * (links.workers - 1))  # each half of an all-reduce sends W - 1 shards
        if halves:
            return ring_all_gather(links, all_to_all(links, ready, shard_bytes), shard_bytes)
        return ring_all_reduce(links, ready, shard_bytes * links.workers)
    graph, size = pool.graph(number), pool.group_size
    # A worker sends its messages along the graph, and two halves of that size to each other member of its group.
    message_bytes = sent_bytes / max(1, len(graph.messages) + size - 1)
    ready = _within_groups(links, ready, size, message_bytes / 2)
    exchanged = along_graph(links, ready, graph, message_bytes)
    return _within_groups(links, exchanged, size, message_bytes / 2)


def along_graph(links: Links, ready: np.ndarray, graph: Graph, message_bytes: float) -> np.ndarray:
    """Sends a graph's messages one after the other. Workers without a peer do not wait."""
    for pairs in graph.messages:
        source, destination = np.array(list(pairs), np.int64).reshape(-1, 2).T
        ready = links.phase(ready, source, destination, message_bytes)
    return ready


def _within_groups(links: Links, ready: np.ndarray, size: int, shard_bytes: float) -> np.ndarray:
    """Lets each worker send `shard_bytes` to each other one of its group of `size` consecutive workers."""
    source = np.arange(links.workers)
    for k in range(1, size):
        group_start = source - source % size
        ready = links.phase(ready, source, group_start + (source + k) % size, shard_bytes)
    return ready
