"""Simulates ring, tree, all-gather, all-to-all and pairwise collectives as sequences of phases over `Links`.

Each function takes the time when each worker can begin, `ready`, float64 (W,), and returns the time when it has received
everything. The links count the bytes.
"""

from collections.abc import Iterable

import numpy as np

from gasloc_jax import Pool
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


def tree_all_reduce(links: Links, ready: np.ndarray, operand_bytes: float) -> np.ndarray:
    """Simulates a binomial-tree all-reduce in 2 ceil(log2 W) phases, with less latency but more bytes than a ring."""
    levels = [1 << k for k in range((links.workers - 1).bit_length())]
    edges = []
    for distance in levels:
        child = np.arange(distance, links.workers, 2 * distance)
        edges.append((child, child - distance))
    for child, parent in edges:
        ready = links.phase(ready, child, parent, operand_bytes)
    for child, parent in reversed(edges):
        ready = links.phase(ready, parent, child, operand_bytes)
    return ready


def all_to_all(links: Links, ready: np.ndarray, shard_bytes: float) -> np.ndarray:
    """Takes W - 1 phases; in phase k each worker sends `shard_bytes` to the worker k places after it."""
    source = np.arange(links.workers)
    if links.alike and links.network.duplex and not np.ptp(ready):  # then every phase takes the same time
        return links.phases(ready, source, np.roll(source, -1), shard_bytes, links.workers - 1)
    for k in range(1, links.workers):
        ready = links.phase(ready, source, np.roll(source, -k), shard_bytes)
    return ready


def ppermute(
    links: Links, ready: np.ndarray, pairs: Iterable[tuple[int, int]], message_bytes: float
) -> np.ndarray:
    """Simulates `lax.ppermute`, in which unpaired workers do not wait. Raises ValueError for invalid or repeated workers."""
    table = np.array(list(pairs), np.int64).reshape(-1, 2)
    if table.size and (table.min() < 0 or table.max() >= links.workers):
        raise ValueError(
            f"pairs must name workers 0 to {links.workers - 1}, got {table.min()} to {table.max()}."
        )
    source, destination = table.T
    if len(set(source)) < len(source) or len(set(destination)) < len(destination):
        raise ValueError(
            f"in one phase a worker sends at most once and receives at most once, got {table.tolist()}. Use several phases."
        )
    if (source == destination).any():
        raise ValueError(
            f"a pair in {table.tolist()} has the same worker as sender and receiver. Leave that pair out."
        )
    return links.phase(ready, source, destination, message_bytes)


def all_reduce(links: Links, ready: np.ndarray, operand_bytes: float) -> np.ndarray:
    """Simulates an all-reduce with the network's algorithm, ring or tree."""
    reduce = ring_all_reduce if links.network.algorithm == "ring" else tree_all_reduce
    return reduce(links, ready, operand_bytes)


def gossip_round(
    links: Links, ready: np.ndarray, pool: Pool, number: int, sent_bytes: float, halves: bool = False
) -> np.ndarray:
    """Simulates the exchange of round `number`, with messages sized for the busiest worker's `sent_bytes`.

    halves: a mean over all workers is an all-to-all and an all-gather.
    """
    if links.workers == 1:
        return ready
    if pool.all_reduce:
        shard_bytes = sent_bytes / (2 * (links.workers - 1))
        if halves:
            return ring_all_gather(links, all_to_all(links, ready, shard_bytes), shard_bytes)
        return all_reduce(links, ready, shard_bytes * links.workers)
    messages = pool.graph(number).messages
    for pairs in messages:
        ready = ppermute(links, ready, pairs, sent_bytes / len(messages))
    return ready
