"""A majority vote on signs in packed bits: each worker counts the votes on one part of the entries, and tells the others.

The result stands for sign(sum_n sign(x^n)). Both signs can be 0, which a bit cannot say. So:

- A worker abstains on each word of 32 entries in which it has only zeros, such as the embedding of a token that only
  others have seen. That costs one bit a word on the way to the owner.
- The result is 0 in rows and columns that are zero on all workers (`touched`): frozen parts, tokens that nobody has seen.
- A tie is decided by the entry's coin, which is turned over in every step. It favours no sign and no worker, and the steps
  of a tie that lasts cancel in pairs.
- For any other zero, even workers vote as the coin lies and odd ones against it. An entry that is zero on all of them
  thus goes back and forth by one step.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels import touched
from pallas_kernels.bits.reference import WORD_BITS, num_words, pack, unpack
from scape_jax._core import collectives
from scape_jax._core.owners import from_owners, to_owners
from scape_jax._core.worker_types import AxisName


def majority(leaves: Sequence[jax.Array], count: jax.Array, axis_name: AxisName) -> list[jax.Array]:
    """The sign that most workers have in each entry, float32 and equal on all; one all-to-all and one all-gather.

    count: int32 (), steps taken before.
    """
    if not any(x.size for x in leaves):
        return [jnp.zeros(x.shape, jnp.float32) for x in leaves]
    num_workers, worker = collectives.axis_size(axis_name), collectives.worker_index(axis_name)
    shapes = [x.shape for x in leaves]
    owned = _words_of_owner(shapes, num_workers)
    places = jnp.arange(num_workers * owned, dtype=jnp.uint32).reshape(num_workers, owned)

    def in_parts(masks: list[jax.Array]) -> jax.Array:
        words = jnp.concatenate([pack(mask.reshape(-1)) for mask in masks])
        return jnp.pad(words, (0, places.size - words.size)).reshape(places.shape)

    positive, nonzero = in_parts([x > 0 for x in leaves]), in_parts([x != 0 for x in leaves])
    votes = positive | (~nonzero & _coins(places, count + worker))
    moves = touched.to_words([touched.flags_of(x) for x in leaves], num_workers)
    arrived, moves = to_owners(jnp.concatenate([votes, pack(nonzero != 0)], axis=1), moves, axis_name)

    votes, takes_part = arrived[:, :owned], unpack(arrived[:, owned:], owned)
    signs = jnp.where(unpack(votes[..., None], WORD_BITS), 1, -1)
    lead = jnp.sum(jnp.where(takes_part[..., None], signs, 0), axis=0).reshape(-1)
    decided = pack(lead > 0) | (pack(lead == 0) & _coins(places[worker], count))
    decided, moves = from_owners(decided, moves, axis_name)

    of_leaves = jnp.split(decided.reshape(-1), np.cumsum([num_words(x.size) for x in leaves]))[:-1]
    return [
        jnp.where(mask, 2 * unpack(words, mask.size).reshape(mask.shape).astype(jnp.float32) - 1, 0.0)
        for words, mask in zip(of_leaves, touched.masks(moves, shapes), strict=True)
    ]


def vote_bytes(shapes: Sequence[tuple[int, ...]], num_workers: int) -> tuple[int, int]:
    """Bytes of (a worker's message to one owner, an owner's answer)."""
    owned = _words_of_owner(shapes, num_workers)
    answer = 4 * (owned + touched.num_words(shapes, num_workers)) if owned else 0
    return answer + 4 * num_words(owned), answer


def _words_of_owner(shapes: Sequence[tuple[int, ...]], num_workers: int) -> int:
    """Each leaf begins a word; the last owner's words may be filling."""
    return -(-sum(num_words(math.prod(shape)) for shape in shapes) // num_workers)


def _coins(places: jax.Array, turns: jax.Array) -> jax.Array:
    """32 coins for the word at each place, uint32, turned over so many times."""
    # A hash (the last rounds of MurmurHash3): with a regular pattern, the ties of a matrix would add up to one large step
    # of low rank.
    x = places + 1
    x = (x ^ (x >> 16)) * jnp.uint32(0x85EBCA6B)
    x = (x ^ (x >> 13)) * jnp.uint32(0xC2B2AE35)
    x ^= x >> 16
    return jnp.where(turns % 2 == 0, x, ~x)
