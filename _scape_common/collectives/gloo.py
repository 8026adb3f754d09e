"""Implements permutations and all-to-all that saturate the link under gloo, the backend between CPU processes.

gloo sends the two messages of a pair of processes mostly one after the other, although a link could carry both at once: 8 MB
over 100 Mbit/s took 1.27 s instead of 0.64 s. It is fast at an all-reduce in a pair, and at messages that go one way at a
time. So on CPUs these functions replace `lax.ppermute` and `lax.all_to_all`, with the same results, bit for bit, and the
same bytes. Measured over 50 Mbit/s with four processes: an all-to-all of 8 MB in 1.0 s instead of 1.2 to 1.6
(ideal: 0.96), 16 MB to both neighbours of a ring in 2.7 s instead of 2.8 to 4.4 (2.56).
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.finite import is_computed
from _scape_common.collectives import low_latency
from _scape_common.typing import PyTree

Pairs = tuple[tuple[int, int], ...]


def swap(tree: PyTree, axis_name: str, pairs: Pairs, turn: jax.Array | None = None) -> Any:
    """Swaps a pytree, bit for bit, between the two workers of each pair by a pairwise all-reduce.

    Sums of integers wrap around, so a worker can subtract its own tree again. Each sends its tree once.

    pairs: every worker is in one.
    turn: bool (), from `is_computed`: nothing is sent before it is known.
    """
    words = jax.tree.map(as_words, tree)
    if turn is not None:
        words = jax.tree.map(lambda w: jnp.where(turn, w, jnp.zeros_like(w)), words)
    add = functools.partial(lax.psum, axis_name=axis_name, axis_index_groups=[list(pair) for pair in pairs])
    is_bucketed = low_latency.is_between_processes(axis_name)
    pair_sums = low_latency.map_bucketed(add, words) if is_bucketed else add(words)
    return jax.tree.map(lambda total, local, x: from_words(total - local, x), pair_sums, words, tree)


def permute_sequentially(tree: PyTree, axis_name: str, messages: tuple[Pairs, ...]) -> tuple[Any, ...]:
    """Runs one `ppermute` after another and returns the received pytrees, with zeros where nothing arrives.

    messages: (source, destination) pairs as for lax.ppermute. The whole tree travels as one array.
    """
    leaves, treedef = jax.tree.flatten(tree)
    words = [as_words(x) for x in leaves]
    ends = np.cumsum([x.size for x in words]).tolist()
    sent = jnp.concatenate(words)
    received: list[jax.Array] = []
    for pairs in messages:
        if received:
            # `is_computed` is always true, but XLA must wait for the previous message to know that.
            sent = jnp.where(is_computed(received[-1]), sent, jnp.zeros_like(sent))
        received.append(lax.ppermute(sent, axis_name, pairs))

    def unpack(message: jax.Array) -> Any:
        parts = zip(ends, words, leaves, strict=True)
        return treedef.unflatten([from_words(message[end - w.size : end], x) for end, w, x in parts])

    return tuple(map(unpack, received))


def swap_sequentially(
    tree: PyTree, axis_name: str, matchings: tuple[Pairs, ...], brought: np.ndarray
) -> tuple[Any, ...]:
    """Runs the pairwise swaps of one matching after another, and returns the received pytree for each message.

    Sending one after the other is not enough for a ring of workers that arrive at different times: a worker that has
    its first message would send its second one against what is still on its way from the same neighbour.

    brought: int (messages, W), the matching that brings message k to a worker.
    """
    received: list[Any] = []
    for pairs in matchings:
        turn = None
        if received:
            turn = jnp.stack([is_computed(x) for x in jax.tree.leaves(received[-1])]).all()
        received.append(swap(tree, axis_name, pairs, turn))
    matching_index = jnp.asarray(brought)[:, lax.axis_index(axis_name)]

    def message(k: int) -> Any:
        return jax.tree.map(lambda *by_matching: lax.select_n(matching_index[k], *by_matching), *received)

    return tuple(map(message, range(len(brought))))


def map_packed(collective: Callable[[jax.Array], jax.Array], tree: PyTree) -> Any:
    """Applies a collective over the leading axis to all leaves in one call, by packing them into uint32 words."""
    leaves, treedef = jax.tree.flatten(tree)
    words = list(map(jax.vmap(as_words), leaves))
    moved = lax.split(collective(jnp.concatenate(words, axis=1)), [x.shape[1] for x in words], axis=1)
    unpack_rows = jax.vmap(from_words, (0, None))
    return treedef.unflatten([unpack_rows(rows, x[0]) for rows, x in zip(moved, leaves, strict=True)])


def all_to_all(x: jax.Array, axis_name: str, num_workers: int) -> jax.Array:
    """Computes `lax.all_to_all(x, axis_name, 0, 0)`, by pairwise swaps if rows are large and `num_workers` is even."""
    if num_workers % 2 or low_latency.is_small_message(x[0].size * x.dtype.itemsize):
        return lax.all_to_all(x, axis_name, 0, 0)
    worker = lax.axis_index(axis_name)
    out, previous_done = x, None
    for pairs in tournament(num_workers):
        partners = np.zeros(num_workers, np.int32)
        for a, b in pairs:
            partners[a], partners[b] = b, a
        partner = jnp.asarray(partners)[worker]
        shard = lax.dynamic_index_in_dim(x, partner, 0, keepdims=False)
        received = swap(shard, axis_name, pairs, previous_done)
        previous_done = is_computed(received)
        out = lax.dynamic_update_index_in_dim(out, received, partner, 0)
    return out


def tournament(num_workers: int) -> tuple[Pairs, ...]:
    """Returns a round-robin schedule of W - 1 matchings, in which each pair of an even number of workers meets once."""
    # The circle method: the last worker stays in place, while the others rotate on a wheel.
    wheel, last = num_workers - 1, num_workers - 1
    rounds = []
    for turn in range(wheel):
        pairs = [((turn + i) % wheel, (turn - i) % wheel) for i in range(1, num_workers // 2)]
        rounds.append(tuple(sorted((min(pair), max(pair)) for pair in [*pairs, (turn, last)])))
    return tuple(rounds)


def as_words(x: jax.Array) -> jax.Array:
    """Bitcasts an array to a zero-padded uint32 vector, a dtype that no backend widens for a collective."""
    bits = lax.bitcast_convert_type(x.reshape(-1), jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
    each = 4 // x.dtype.itemsize
    if each == 1:
        return bits
    return lax.bitcast_convert_type(jnp.pad(bits, (0, -bits.size % each)).reshape(-1, each), jnp.uint32)


def from_words(words: jax.Array, like: jax.Array) -> jax.Array:
    """Bitcasts a uint32 vector back to the shape and dtype of `like`."""
    if like.dtype.itemsize < 4:
        words = lax.bitcast_convert_type(words, jnp.dtype(f"uint{8 * like.dtype.itemsize}"))
    return lax.bitcast_convert_type(words.reshape(-1)[: like.size], like.dtype).reshape(like.shape)
