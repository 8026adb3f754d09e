"""Reads a checkpoint whose shards are scattered over the disks of several hosts.

Each disk has the shards of its own processes, and lists them in its metadata. A process reads what it finds there, and
receives the rest from one that has it, so ranks, hosts and shardings may have changed since the save.
"""

import collections
import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from _scape_common.hosts.texts import of_all
from scape_gasloc.checkpoint._arrays import Block, StoredArray, block_of, shape_of, slices_in
from scape_gasloc.checkpoint._leaves import parse_shape
from scape_gasloc.distributed._host_collectives import permute_bytes

SHARDS = "shards"  # in the metadata: the blocks on this disk, by item and path. Without it, the disk has everything.


def blocks_of(leaf: Any, ranks: Collection[int]) -> set[Block]:
    """Returns the shards of an array, or of an abstract one, that are on the devices of these processes."""
    indices = leaf.sharding.devices_indices_map(leaf.shape)
    return {block_of(index, leaf.shape) for device, index in indices.items() if device.process_index in ranks}


class Scattered:
    """Knows which process can read which shards of a checkpoint. All processes make the same calls.

    `leaves` is that entry of the checkpoint's metadata, and `own` the metadata on this disk, or None if it has none.
    """

    def __init__(self, leaves: Mapping[str, Mapping[str, str]], own: Mapping[str, Any] | None):
        self._whole = {
            item: {path: tuple((0, n) for n in parse_shape(x)) for path, x in texts.items()}
            for item, texts in leaves.items()
        }
        everything = {item: {path: [x] for path, x in whole.items()} for item, whole in self._whole.items()}
        shards = own.get(SHARDS, everything) if own else own
        self._shards = [json.loads(text) for text in of_all("shards", json.dumps(shards))]

    def readers(self, item: str, path: str) -> dict[Block, list[int]]:
        """Returns the ranks that can read each saved shard."""
        readers: dict[Block, list[int]] = {}
        for rank, shards in enumerate(self._shards):
            for block in shards[item][path] if shards else ():
                readers.setdefault(tuple(map(tuple, block)), []).append(rank)
        return readers

    def lost_paths(self, item: str, worker: int | None = None) -> list[str]:
        """Returns the paths of the arrays of which a shard is on no disk. `worker` looks only at that row of each."""
        lost = []
        for path, whole in self._whole[item].items():
            needed = whole if worker is None else ((worker, worker + 1), *whole[1:])
            if not _is_covered(needed, self.readers(item, path)):
                lost.append(path)
        return lost


def replace_lost_workers(
    stored: StoredArray, shape: tuple[int, ...], readers: Mapping[Block, Sequence[int]]
) -> tuple[StoredArray, dict[Block, Sequence[int]]]:
    """Returns a view of the array `stored` (W, ...) in which surviving workers fill all W rows, and the
    readers of that view.

    A worker is lost if its shards are on no disk. `readers` has the ranks that can read each saved shard. The
    survivors are repeated in the order of those ranks, so that a rank finds its new workers on its own disk.
    """
    survivors = workers_left(shape, readers)
    workers_per_shard = survivors[0][1] - survivors[0][0]
    # The shards that are left fill the places in turn.
    origins = [survivors[slot % len(survivors)] for slot in range(shape[0] // workers_per_shard)]
    new_readers = {
        ((slot * workers_per_shard, (slot + 1) * workers_per_shard), *block[1:]): ranks
        for slot, origin in enumerate(origins)
        for block, ranks in readers.items()
        if block[0] == origin
    }
    rows = [row for origin in origins for row in range(*origin)]
    return StoredArray(stored.item, lambda: stored.open()[rows]), new_readers


def workers_left(shape: tuple[int, ...], readers: Mapping[Block, Sequence[int]]) -> list[tuple[int, int]]:
    """Returns the ranges of an array's first axis that can be read whole, ordered by the first rank that can."""
    by_rank = dict.fromkeys(block[0] for block in sorted(readers, key=lambda block: min(readers[block])))
    rest = tuple((0, n) for n in shape[1:])
    return [rows for rows in by_rank if _is_covered((rows, *rest), readers)]


class _Transfer(NamedTuple):
    """Says that rank `source` supplies `part` of the shard `block` of rank `target`, which may be itself."""

    source: int
    target: int
    part: Block | None  # of the saved array, or None for the source's replica of the shard, from memory
    block: Block
    adds: bool = False


def assemble(
    leaf: Any, stored: StoredArray, readers: Mapping[Block, Sequence[int]], workers: range | None = None
) -> jax.Array:
    """Fills this process's shards of an abstract array from the saved ones, and with zeros where there are none.

    Args:
      readers: the ranks that can read each saved shard.
      workers: if given, the saved array has a leading worker axis, and the result is the mean of these rows.
    """
    rank, worker_axes = jax.process_index(), 1 if workers else 0
    read, dtype = (stored.sum_workers, np.dtype("float32")) if workers else (stored.read, leaf.dtype)
    shards = {block: np.zeros(shape_of(block), dtype) for block in blocks_of(leaf, [rank])}

    def region(x: _Transfer) -> Block:
        """Returns the region of the result that a transfer fills."""
        return x.block if x.part is None else x.part[worker_axes:]

    # In each turn a rank supplies at most one piece: a saved `part` from its disk, or without one its own shard so far.
    for transfers in _schedule(_transfers(leaf, readers, workers)):
        to_send = (shards[x.block] if x.part is None else read(x.part) for x in transfers if x.source == rank)
        data = next(to_send, np.zeros(0, dtype))
        remote = [x for x in transfers if x.source != x.target]
        if remote:  # All ranks take part, with a message as large as the largest.
            size = max(math.prod(shape_of(region(x))) for x in remote) * dtype.itemsize
            with jax.set_mesh(None):  # the caller's would conflict with that of the processes
                received = permute_bytes(data, size, tuple((x.source, x.target) for x in remote)).view(dtype)
        for x in (x for x in transfers if x.target == rank):
            if x.source != rank:
                data = np.resize(received, shape_of(region(x)))  # which cuts off the padding
            if workers and x.part:  # Sums from the disk are divided once, so that they add up to the mean.
                data /= len(workers)
            place = slices_in(x.block, region(x))
            if x.adds:
                shards[x.block][place] += data
            elif region(x) == x.block:  # the usual case needs no copy
                shards[x.block] = data
            else:
                shards[x.block][place] = data
    shards = {block: x.astype(leaf.dtype, copy=False) for block, x in shards.items()}
    return jax.make_array_from_callback(
        leaf.shape, leaf.sharding, lambda index: shards[block_of(index, leaf.shape)], dtype=leaf.dtype
    )


def _transfers(
    leaf: Any, readers: Mapping[Block, Sequence[int]], workers: range | None
) -> Iterator[_Transfer]:
    """Yields the transfers that fill every rank's shards of the abstract array `leaf`, each after those that
    it depends on.

    `readers` has the ranks that can read each saved shard. With `workers`, that range of the saved leading
    axis is summed.
    """
    ranks_by_block = collections.defaultdict(set)
    for device, index in leaf.sharding.devices_indices_map(leaf.shape).items():
        ranks_by_block[block_of(index, leaf.shape)].add(device.process_index)
    saved = list(readers)
    # The bounds of all saved shards, each as (shards, axes), are compared with a block at once.
    starts, stops = np.array(saved, int).reshape(len(saved), -1, 2).transpose(2, 0, 1)
    for block, ranks in ranks_by_block.items():
        needed = ((workers.start, workers.stop), *block) if workers else block
        start, stop = np.array(needed, int).reshape(-1, 2).T
        overlapping = np.flatnonzero(((starts < stop) & (start < stops)).all(axis=1))
        parts = {_intersection(saved[i], needed): readers[saved[i]] for i in overlapping}
        if parts:
            plan = _all_reduce if workers and len(workers) > 1 else _plan_transfers
            yield from plan(block, sorted(ranks), parts)


def _plan_transfers(
    block: Block, ranks: list[int], parts: Mapping[Block, Sequence[int]]
) -> Iterator[_Transfer]:
    """Plans how `ranks` get a block, of which `parts` says who can read each part.

    Those that can read all parts assemble it, or else the first rank, and it is broadcast to the others.
    """
    roots = sorted(set(ranks).intersection(*parts.values())) or ranks[:1]
    for part, sources in parts.items():
        yield from (_Transfer(_source_for(rank, sources), rank, part, block) for rank in roots)
    yield from _broadcast(block, roots, ranks)


def _all_reduce(block: Block, ranks: list[int], parts: Mapping[Block, Sequence[int]]) -> Iterator[_Transfer]:
    """Plans how all `ranks` get the sum over workers of a block. `parts` has the ranks that can read each
    saved part of it.

    Each rank sums a share of the workers. The first rank adds up these sums and broadcasts the total, so that
    all get the same bits.
    """
    for ((start, stop), *rest), sources in parts.items():
        # Ranks that can read the part themselves are preferred.
        summing_ranks = sorted(set(ranks).intersection(sources)) or ranks
        workers_per_rank = math.ceil((stop - start) / len(summing_ranks))
        for first in range(start, stop, workers_per_rank):
            rank = summing_ranks[first // workers_per_rank % len(summing_ranks)]
            rows = first, min(first + workers_per_rank, stop)
            yield _Transfer(_source_for(rank, sources), rank, (rows, *rest), block, adds=True)
    # The sums go up the tree of a broadcast, and their total comes down again.
    tree = list(_broadcast(block, ranks[:1], ranks))
    yield from (_Transfer(x.target, x.source, None, block, adds=True) for x in reversed(tree))
    yield from tree


def _broadcast(block: Block, roots: list[int], ranks: list[int]) -> Iterator[_Transfer]:
    """Sends a shard along binomial trees: the number of ranks that have it doubles in each turn."""
    order, filled = roots + sorted(set(ranks) - set(roots)), len(roots)
    while filled < len(order):
        for source, target in zip(order[:filled], order[filled:], strict=False):
            yield _Transfer(source, target, None, block)
        filled *= 2


def _source_for(rank: int, sources: Sequence[int]) -> int:
    return rank if rank in sources else sources[rank % len(sources)]


def _schedule(transfers: Iterable[_Transfer]) -> list[list[_Transfer]]:
    """Groups transfers into turns in which a rank reads and receives at most once, keeping each rank's order."""
    turns = collections.defaultdict(list)
    next_read: dict[int, int] = {}
    next_receive: dict[int, int] = {}
    for x in transfers:
        turn = max(next_read.get(x.source, 0), next_receive.get(x.target, 0))
        if x.part is None:  # The source passes its own shard on, so it must have received all of that.
            turn = max(turn, next_receive.get(x.source, 0))
        turns[turn].append(x)
        next_read[x.source] = next_receive[x.target] = turn + 1
    return list(turns.values())


def _intersection(one: Block, other: Block) -> Block:
    return tuple((max(a, c), max(a, c, min(b, d))) for (a, b), (c, d) in zip(one, other, strict=True))


def _is_covered(block: Block, disjoint: Iterable[Block]) -> bool:
    covered = sum(math.prod(shape_of(_intersection(block, other))) for other in disjoint)
    return covered == math.prod(shape_of(block))
