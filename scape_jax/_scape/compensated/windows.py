"""Cuts the sparse leaves into windows of consecutive entries, and selects one entry in each.

An entry is named by its offset in its window. So selection is a maximum, a mask is a vector of small integers, and every
shape is the same in all steps.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.codecs.bits import pack, unpack
from scape_jax._scape.compensated.codec import BLOCK

_MAGNITUDE = 0x7FFFFFFF  # the bits of a float32 but its sign
_FIRST_WAIT = 4  # the warm-up starts at this mean wait, since shorter ones cost many bytes and gain nothing


def warmup_ends(length: int, warmup_steps: int) -> np.ndarray:
    """Returns, for k = 2 to `length`, for how many steps at least k entries of each window are sent.

    The first step sends all. Then that number falls geometrically from a quarter of them to one, rounded to the nearest.
    """
    first = max(length / _FIRST_WAIT, 1.5)  # fewer would round to one, as 1.5 does after the first step
    fraction = 1 - np.log(np.arange(2, length + 1) - 0.5) / np.log(first)
    return np.maximum(1, np.ceil(warmup_steps * fraction)).astype(np.int32)


def count_exchanges(length: int, warmup_steps: int, count: jax.Array | int) -> Any:
    """Returns how many entries of each window the step after `count` others sends, which is one in each exchange."""
    return 1 + (count < warmup_ends(length, warmup_steps)).sum()


def offset_bits(length: int) -> int:
    return (length - 1).bit_length()


def pack_offsets(offsets: jax.Array, length: int) -> jax.Array:
    """Packs int32 offsets (n,) into uint32 words, with as few bits each as a window of `length` needs."""
    bits = offsets[:, None] >> jnp.arange(offset_bits(length))[None] & 1
    return pack(bits.reshape(-1) > 0)


def unpack_offsets(words: jax.Array, count: int, length: int) -> jax.Array:
    """Unpacks `count` offsets. Any words give valid ones, so that a state survives a change of density or sharding."""
    bits = unpack(words, count * offset_bits(length)).reshape(count, -1).astype(jnp.int32)
    return jnp.minimum(jnp.sum(bits << jnp.arange(offset_bits(length))[None], axis=1), length - 1)


@dataclasses.dataclass(frozen=True)
class Windows:
    """Describes the windows of one flattened leaf. The last one may be short.

    Attributes:
      size: entries of the leaf.
      length: entries of a window.
      num_workers: W, each of which selects in one shard of the windows.
    """

    size: int
    length: int
    num_workers: int

    @property
    def count(self) -> int:
        return math.ceil(self.size / self.length)

    @property
    def per_shard(self) -> int:
        return math.ceil(self.count / self.num_workers)

    @property
    def slots(self) -> int:
        """Returns the leaf's places in a message. They fill whole blocks, since leaves differ too much to share a scale."""
        return math.ceil(self.count / BLOCK) * BLOCK

    def positions(self, offsets: jax.Array) -> jax.Array:
        """Returns the index in the leaf for the offset in each slot. For padding it is beyond the leaf's end."""
        return jnp.arange(self.slots) * self.length + offsets

    def spread(self, x: jax.Array) -> jax.Array:
        """Repeats each slot's value for all entries of its window."""
        return jnp.repeat(x, self.length)[: self.size]

    def take_shard(self, x: jax.Array, shard: jax.Array) -> jax.Array:
        """Returns one shard of a flat leaf as (windows, length), with zeros beyond the leaf's end."""
        entries = self.per_shard * self.length
        padded = jnp.pad(x, (0, self.num_workers * entries - self.size))
        flat = lax.dynamic_slice_in_dim(padded, shard * entries, entries, allow_negative_indices=False)
        return flat.reshape(-1, self.length)

    def argmax(self, scores: jax.Array) -> jax.Array:
        """Returns the offset of the largest score in each row of (windows, length), and of near ties the last.

        The offset replaces a score's lowest bits, which makes this one maximum of integers. That is several times as fast
        as jnp.argmax on CPUs.
        """
        bits = lax.bitcast_convert_type(scores.astype(jnp.float32), jnp.int32)
        ordered = jnp.where(bits < 0, bits ^ _MAGNITUDE, bits)  # negative floats sort in reverse
        low_bits = (1 << offset_bits(self.length)) - 1
        return jnp.max(ordered & ~low_bits | jnp.arange(self.length)[None], axis=1) & low_bits
