"""Reads a checkpoint whose shards are scattered over the disks of several hosts.

Each disk has the shards of its own processes, and lists them in its metadata. A process reads what it finds there, and
receives the rest from one that has it, so ranks, hosts and shardings may have changed since the save.
"""

import functools
import json
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import jax
import numpy as np

from scape_gasloc._files import Place
from scape_gasloc.checkpoint import _arrays
from scape_gasloc.checkpoint._arrays import Block, block_of
from scape_gasloc.distributed._host_collectives import broadcast_array, of_all

SHARDS = "shards"  # in the metadata: the blocks on this disk, by item and path. Without it, the disk has everything.


def blocks_of(leaf: Any, ranks: Collection[int]) -> set[Block]:
    """Returns the shards of an array, or of an abstract one, that are on the devices of these processes."""
    indices = leaf.sharding.devices_indices_map(leaf.shape)
    return {block_of(index, leaf.shape) for device, index in indices.items() if device.process_index in ranks}


class Scattered:
    """Knows which process can read which shards of the checkpoint in `folder`. All processes make the same calls.

    `leaves` is that entry of the checkpoint's metadata, and `own` the metadata on this disk, or None if it has none.
    """

    def __init__(self, folder: Place, leaves: Mapping[str, Mapping[str, str]], own: Mapping[str, Any] | None):
        self._folder = folder
        self._whole = {
            item: {path: tuple((0, n) for n in json.loads(x[x.index("[") :])) for path, x in texts.items()}
            for item, texts in leaves.items()
        }
        everything = {item: {path: [x] for path, x in whole.items()} for item, whole in self._whole.items()}
        shards = own and own.get(SHARDS, everything)
        self._shards = [json.loads(text) for text in of_all("shards", json.dumps(shards))]

    def _readers(self, item: str, path: str) -> dict[Block, list[int]]:
        """Returns the ranks that can read each saved shard."""
        readers: dict[Block, list[int]] = {}
        for rank, shards in enumerate(self._shards):
            for block in shards[item][path] if shards else ():
                readers.setdefault(tuple(map(tuple, block)), []).append(rank)
        return readers

    def lost(self, item: str, worker: int | None = None) -> list[str]:
        """Returns the paths of the arrays of which a shard is on no disk. `worker` looks only at that row of each."""
        lost = []
        for path, whole in self._whole[item].items():
            needed = whole if worker is None else ((worker, worker + 1), *whole[1:])
            if _overlap_size(needed, self._readers(item, path)) < math.prod(_shape(needed)):
                lost.append(path)
        return lost

    def read(self, item: str, wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
        """Reads arrays as `_arrays.read` does. Shards that are `lost` are zeros, so the caller must ask for those first."""
        with _arrays.block_reader(self._folder / item) as read_block:
            return {
                path: _assemble(leaf, self._readers(item, path), functools.partial(read_block, path, leaf))
                for path, leaf in wanted.items()
            }


def _assemble(
    leaf: Any, readers: Mapping[Block, list[int]], read: Callable[[Block], np.ndarray]
) -> jax.Array:
    """Fills this process's shards of an array from the saved ones. Only those that a process lacks are sent."""
    rank = jax.process_index()
    needs = [blocks_of(leaf, [other]) for other in range(jax.process_count())]
    shards = {block: np.zeros(_shape(block), leaf.dtype) for block in needs[rank]}
    for saved, ranks in readers.items():
        users = {other for other, blocks in enumerate(needs) if _overlap_size(saved, blocks)}
        if not users <= set(ranks):
            data = read(saved) if rank == ranks[0] else np.zeros(_shape(saved), leaf.dtype)
            data = broadcast_array(data, source=ranks[0])
        elif rank in users:
            data = read(saved)
        else:
            continue
        for block, shard in shards.items():
            common = _intersection(saved, block)
            shard[_slices(common, block)] = data[_slices(common, saved)]
    return jax.make_array_from_callback(
        leaf.shape, leaf.sharding, lambda index: shards[block_of(index, leaf.shape)], dtype=leaf.dtype
    )


def _shape(block: Block) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in block)


def _intersection(one: Block, other: Block) -> Block:
    return tuple((max(a, c), max(a, c, min(b, d))) for (a, b), (c, d) in zip(one, other, strict=True))


def _overlap_size(block: Block, disjoint: Iterable[Block]) -> int:
    return sum(math.prod(_shape(_intersection(block, other))) for other in disjoint)


def _slices(part: Block, of: Block) -> tuple[slice, ...]:
    return tuple(slice(a - origin, b - origin) for (a, b), (origin, _) in zip(part, of, strict=True))
