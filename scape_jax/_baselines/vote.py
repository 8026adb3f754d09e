"""Takes a majority vote on bit-packed signs, in which each worker counts one shard and all-gathers the result.

The result stands for sign(sum_n sign(x^n)). Both signs can be 0, which one bit cannot encode. So:

- A worker abstains on each word of 32 entries in which it has only zeros, such as the embedding of a token that only
  others have seen. That costs one bit a word on the way to the owner.
- The result is 0 in rows and columns that are zero on all workers (`touched`): frozen parts, tokens that nobody has seen.
- A tie is decided by the entry's coin, which is flipped in every step. It favours no sign and no worker, and the steps
  of a tie that lasts cancel in pairs.
- For any other zero, even workers vote as the coin lies and odd ones against it. An entry that is zero on all of them
  thus goes back and forth by one step.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.arrays.digest import mix_bits
from _scape_common.codecs import touched
from _scape_common.codecs.bits import WORD_BITS, num_words, pack, unpack
from _scape_common.mesh.axis import AxisName
from scape_jax._core import collectives
from scape_jax._core.collectives import gather_from_owners, scatter_to_owners


def majority_vote(leaves: Sequence[jax.Array], count: jax.Array, axis_name: AxisName) -> list[jax.Array]:
    """Returns the majority sign of each entry in float32 on all workers, by one all-to-all and one all-gather.

    count: int32 (), steps taken before.
    """
    if not any(x.size for x in leaves):
        return [jnp.zeros(x.shape, jnp.float32) for x in leaves]
    num_workers, worker = collectives.axis_size(axis_name), collectives.worker_index(axis_name)
    shapes = [x.shape for x in leaves]
    shard_words = _words_per_worker(shapes, num_workers)
    indices = jnp.arange(num_workers * shard_words, dtype=jnp.uint32).reshape(num_workers, shard_words)

    def pack_into_shards(masks: list[jax.Array]) -> jax.Array:
        words = jnp.concatenate([pack(mask.reshape(-1)) for mask in masks])
        return jnp.pad(words, (0, indices.size - words.size)).reshape(indices.shape)

    # A worker sends a bit for each entry, a random one for a zero, and a bit for each word that is not all zeros.
    positive, nonzero = pack_into_shards([x > 0 for x in leaves]), pack_into_shards([x != 0 for x in leaves])
    votes = positive | (~nonzero & _tie_break_bits(indices, count + worker))
    flags = touched.to_words([touched.flags_of(x) for x in leaves], num_workers)
    received, flags = scatter_to_owners(
        jnp.concatenate([votes, pack(nonzero != 0)], axis=1), flags, axis_name
    )

    # The owner of each shard counts its votes, and tells all workers the majority.
    votes, has_voted = received[:, :shard_words], unpack(received[:, shard_words:], shard_words)
    signs = jnp.where(unpack(votes[..., None], WORD_BITS), 1, -1)
    vote_margin = jnp.sum(jnp.where(has_voted[..., None], signs, 0), axis=0).reshape(-1)
    decided = pack(vote_margin > 0) | (pack(vote_margin == 0) & _tie_break_bits(indices[worker], count))
    decided, flags = gather_from_owners(decided, flags, axis_name)

    # What no worker's gradient has touched stays 0.
    per_leaf = jnp.split(decided.reshape(-1), np.cumsum([num_words(x.size) for x in leaves]))[:-1]
    return [
        jnp.where(mask, 2 * unpack(words, mask.size).reshape(mask.shape).astype(jnp.float32) - 1, 0.0)
        for words, mask in zip(per_leaf, touched.masks(flags, shapes), strict=True)
    ]


def vote_bytes(shapes: Sequence[tuple[int, ...]], num_workers: int) -> tuple[int, int]:
    """Returns the bytes of a worker's message to one owner, and of an owner's result."""
    shard_words = _words_per_worker(shapes, num_workers)
    answer = 4 * (shard_words + touched.num_words(shapes, num_workers)) if shard_words else 0
    return answer + 4 * num_words(shard_words), answer


def _words_per_worker(shapes: Sequence[tuple[int, ...]], num_workers: int) -> int:
    """Returns the number of 32-bit words in each worker's padded shard. Each leaf starts a new word."""
    return -(-sum(num_words(math.prod(shape)) for shape in shapes) // num_workers)


def _tie_break_bits(indices: jax.Array, flips: jax.Array) -> jax.Array:
    """Returns 32 pseudo-random bits for each word index, inverted `flips` times."""
    # With a regular pattern in place of a hash, the ties of a matrix would add up to one large step of low rank.
    x = mix_bits(indices + 1)
    return jnp.where(flips % 2 == 0, x, ~x)
