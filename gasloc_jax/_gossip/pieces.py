"""How a tree travels: as a few flat pieces, of which each device of an island sends its part.

Large leaves are pieces of their own, without a copy. All small ones are joined, so that a slow link pays its latency a few
times only.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

# Leaves of fewer entries are joined: below this a message costs its latency rather than its bytes.
SMALL = 1 << 16


@dataclasses.dataclass(frozen=True)
class Pieces:
    """Cuts trees into what one device sends, and puts them together again; inside shard_map.

    Attributes:
      island_axis: mesh axis of the devices that share the sending, or None.
      num_devices: devices along it.
      multiple: a device's part of a piece is padded to a multiple of this.
      flat: whether one device's pieces are flattened and padded; otherwise leaves keep their shape.
    """

    island_axis: str | None
    num_devices: int
    multiple: int
    flat: bool

    def own_size(self, size: int) -> int:
        """Entries of one device's part of a piece."""
        return -(-size // (self.num_devices * self.multiple)) * self.multiple

    def cut(self, tree: Any) -> list[jax.Array]:
        """This device's part of each piece, float32."""
        leaves = [x.astype(jnp.float32) for x in jax.tree.leaves(tree)]
        small = [x.reshape(-1) for x in leaves if x.size < SMALL]
        pieces = [x for x in leaves if x.size >= SMALL] + ([jnp.concatenate(small)] if small else [])
        if not self.flat and self.num_devices == 1:
            # Arithmetic across a reshape costs XLA on CPU its vector instructions.
            return pieces
        padded = [
            jnp.pad(x.reshape(-1), (0, self.num_devices * self.own_size(x.size) - x.size)) for x in pieces
        ]
        if self.num_devices == 1:
            return padded
        return [x.reshape(self.num_devices, -1)[lax.axis_index(self.island_axis)] for x in padded]

    def join(self, parts: Sequence[jax.Array], like: Any) -> Any:
        """The tree of all devices' parts, with the structure and shapes of `like`."""
        if self.num_devices > 1:
            parts = [lax.all_gather(x, self.island_axis, tiled=True) for x in parts]
        leaves, treedef = jax.tree.flatten(like)
        large, start, out = iter(parts), 0, []
        for x in leaves:
            if x.size >= SMALL:
                part = next(large)
                out.append(part if part.shape == x.shape else part[: x.size].reshape(x.shape))
            else:
                out.append(parts[-1][start : start + x.size].reshape(x.shape))
                start += x.size
        return treedef.unflatten(out)


def piece_sizes(tree: Any) -> list[int]:
    """Entries of each piece of a tree, without padding; leaves may be ShapeDtypeStructs."""
    sizes = [math.prod(jnp.shape(x)) for x in jax.tree.leaves(tree)]
    small = [size for size in sizes if size < SMALL]
    return [size for size in sizes if size >= SMALL] + ([sum(small)] if small else [])
