"""Packs a pytree into a few flat buckets, of which each device of an island sends one shard.

Each large leaf is a bucket, without a copy. All small ones are concatenated, so that a slow link's latency is paid only a
few times.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.shared_code import group_indices, split
from _scape_common.typing import PyTree

# Leaves with fewer entries are concatenated, since their messages would be dominated by latency.
SMALL = 1 << 16
_MAX_PACKED = (1 << 31) - 1  # entries of a buffer, so that kernels index it in int32


@dataclasses.dataclass(frozen=True)
class Bucketing:
    """Splits pytrees into one device's shards of the buckets and reassembles them, inside `shard_map`.

    Attributes:
      island_axis: mesh axis of the devices that share the sending, or None.
      num_devices: devices along it.
      multiple: a device's shard of a bucket is padded to a multiple of this.
      flat: whether one device's buckets are flattened and padded; otherwise leaves keep their shape.
    """

    island_axis: str | None
    num_devices: int
    multiple: int
    flat: bool

    def shard_size(self, size: int) -> int:
        """Returns the padded size of one device's shard of a bucket."""
        return -(-size // (self.num_devices * self.multiple)) * self.multiple

    def cut(self, tree: PyTree) -> list[jax.Array]:
        """Returns this device's float32 shard of each bucket."""
        leaves = [x.astype(jnp.float32) for x in jax.tree.leaves(tree)]
        small = [x.reshape(-1) for x in leaves if x.size < SMALL]
        buckets = [x for x in leaves if x.size >= SMALL] + ([jnp.concatenate(small)] if small else [])
        if not self.flat and self.num_devices == 1:
            # Arithmetic across a reshape costs XLA on CPU its vector instructions.
            return buckets
        padded = [
            jnp.pad(x.reshape(-1), (0, self.num_devices * self.shard_size(x.size) - x.size)) for x in buckets
        ]
        if self.num_devices == 1:
            return padded
        return [x.reshape(self.num_devices, -1)[lax.axis_index(self.island_axis)] for x in padded]

    def join(self, shards: Sequence[jax.Array], like: PyTree) -> Any:
        """All-gathers the shards over the island, and restores the structure and shapes of `like`."""
        if self.num_devices > 1:
            shards = [lax.all_gather(x, self.island_axis, tiled=True) for x in shards]
        leaves, treedef = jax.tree.flatten(like)
        sizes = [x.size for x in leaves if x.size < SMALL]
        large = iter(shards)
        small = iter(split(shards[-1][: sum(sizes)], sizes) if sizes else ())  # They share the last bucket.
        out = []
        for x in leaves:
            bucket = next(large if x.size >= SMALL else small)
            out.append(bucket if bucket.shape == x.shape else bucket[: x.size].reshape(x.shape))
        return treedef.unflatten(out)


def bucket_sizes(tree: PyTree) -> list[int]:
    """Returns the unpadded size of each bucket of a pytree, whose leaves may be ShapeDtypeStructs."""
    sizes = [math.prod(jnp.shape(x)) for x in jax.tree.leaves(tree)]
    small = [size for size in sizes if size < SMALL]
    return [size for size in sizes if size >= SMALL] + ([sum(small)] if small else [])


class Stacking:
    """Concatenates equally long buckets along their last axis, so that they share their operations and collectives."""

    def __init__(self, buckets: Sequence[jax.Array]):
        sizes = {i: x.size for i, x in enumerate(buckets)}
        self._groups = group_indices(sizes, sizes)

    def stack(self, buckets: Sequence[jax.Array]) -> list[jax.Array]:
        return [jnp.concatenate([buckets[i] for i in group], axis=-1) for group in self._groups]

    def unstack(self, stacks: Sequence[jax.Array]) -> list[jax.Array]:
        buckets: dict[int, jax.Array] = {}
        # On a CPU, each bucket would otherwise compute its part of the stack in a kernel of its own.
        for group, x in zip(self._groups, materialize_on_cpu(stacks), strict=True):
            sizes = [x.shape[-1] // len(group)] * len(group)
            buckets.update(zip(group, split(x, sizes, x.ndim - 1), strict=True))
        return [buckets[i] for i in sorted(buckets)]


def pack(tree: PyTree) -> tuple[list[jax.Array], Callable[[list[jax.Array]], Any]]:
    """Concatenates the arrays of each type into as few vectors as possible, and returns these with the inverse."""
    leaves, treedef = jax.tree.flatten(tree)
    # For each type, the indices of the leaves in each of its vectors.
    by_type: dict[Any, list[list[int]]] = {}
    for i, x in enumerate(leaves):
        of_type = by_type.setdefault((x.dtype, jax.typeof(x).manual_axis_type.varying), [])
        if not of_type or sum(leaves[j].size for j in of_type[-1]) + x.size > _MAX_PACKED:
            of_type.append([])
        of_type[-1].append(i)
    groups = [group for of_type in by_type.values() for group in of_type]

    def unpack(vectors: list[jax.Array]) -> Any:
        pieces: dict[int, jax.Array] = {}
        for vector, group in zip(vectors, groups, strict=True):
            pieces.update(zip(group, split(vector, [leaves[i].size for i in group]), strict=True))
        return treedef.unflatten([pieces[i].reshape(x.shape) for i, x in enumerate(leaves)])

    return [lax.concatenate([leaves[i].reshape(-1) for i in group], 0) for group in groups], unpack
