"""Implements fixed-size stream compaction in plain JAX, which lists the columns of each row's set bits in order.

No sort, and no scan over the entries: a popcount prefix over the row's words finds the word of the j-th set bit, five
halvings find the bit inside the word. Arrays that are gathered from, or used more than once, are stored first
(`materialize`): XLA would compute them again for every gathered element.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.codecs.bits import ones_mask
from _scape_common.mesh.axis import as_varying_as
from _scape_common.mesh.shared_map import is_shared
from pallas_kernels._rows import Rows

# Pads a row's list of columns after its last kept entry; no row is so long.
NO_COLUMN = 0xFFFF

_BLOCK = 32
# float32 counts exactly up to here.
_MAX_EXACT = 1 << 24


def cumsum_rows(x: jax.Array) -> jax.Array:
    """Computes prefix sums along the rows of (R, n), for n below or a multiple of 32 and float32 totals below 2^24.

    A scan is slow on every backend. Blocks against a triangle of ones are exact in float32 and cost one small product.
    """
    num_rows, n = x.shape
    if x.dtype != jnp.float32:
        return jnp.cumsum(x, axis=1)
    block = min(n, _BLOCK)
    triangle = jnp.triu(jnp.ones((block, block), jnp.float32))
    blocks = n // block if n else 0
    in_block = jnp.dot(x.reshape(num_rows * blocks, block), triangle, precision=lax.Precision.HIGHEST)
    in_block = in_block.reshape(num_rows, blocks, block)
    if blocks > 1:  # add the totals of all earlier blocks, which are a prefix sum again
        totals = jnp.pad(in_block[:, :, -1], ((0, 0), (0, -blocks % _BLOCK if blocks > _BLOCK else 0)))
        before = cumsum_rows(totals) - totals
        in_block = in_block + before[:, :blocks, None]
    return in_block.reshape(num_rows, n)


def _round_up_to_block(n: int) -> int:
    return n if n < _BLOCK else -(-n // _BLOCK) * _BLOCK


def word_starts(words: jax.Array, k: int) -> jax.Array:
    """Returns the number of kept entries before each mask word, when every row but the last keeps k.

    Args:
      words: uint32 (R, n_words), the packed rows.
      k: set bits of a row.

    Returns:
      int32 (R, n_words).
    """
    num_rows, num_words = words.shape
    padded = jnp.pad(words, ((0, 0), (0, _round_up_to_block(num_words) - num_words)))
    counts = lax.population_count(padded).astype(jnp.float32 if num_words * 32 < _MAX_EXACT else jnp.int32)
    before = (cumsum_rows(counts) - counts)[:, :num_words].astype(jnp.int32)
    return materialize(before + jnp.arange(num_rows, dtype=jnp.int32)[:, None] * k)


def row_indices(words: jax.Array, k: int, starts: jax.Array | None = None) -> jax.Array:
    """Returns the column indices of the first k set bits of each row, in ascending order.

    Args:
      words: uint32 (R, n_words), the packed rows.
      k: entries per row. A row with fewer set bits is padded with arbitrary columns inside the row.
      starts: word_starts(words, k), if the caller has it.

    Returns:
      int32 (R, k).
    """
    num_rows, num_words = words.shape
    if num_rows == 0:
        return jnp.zeros((0, k), jnp.int32)
    row = jnp.arange(num_rows, dtype=jnp.int32)[:, None]
    starts = (word_starts(words, k) if starts is None else starts) - row * k
    ends = starts + lax.population_count(words).astype(jnp.int32)

    # The word of output j is the number of words that end at or before it.
    width = _round_up_to_block(k + 1)
    ended = jnp.zeros((num_rows * width,), jnp.float32 if k < _MAX_EXACT else jnp.int32)
    slot = (row * width + jnp.minimum(ends, k)).reshape(-1)
    ended = ended.at[slot].add(1, mode="promise_in_bounds", indices_are_sorted=True)
    word_id = cumsum_rows(ended.reshape(num_rows, width))[:, :k]
    word_id = jnp.minimum(word_id.astype(jnp.int32), num_words - 1)

    flat = row * num_words + word_id
    start, word = (a.reshape(-1).at[flat].get(mode="promise_in_bounds") for a in (starts, words))
    rank = (jnp.arange(k, dtype=jnp.int32)[None, :] - start).astype(jnp.uint32)
    position = jnp.zeros_like(rank)
    # Bisect the word for its set bit number `rank`: go to the upper half if the lower one has too few set bits.
    for half in (16, 8, 4, 2, 1):
        low = word & jnp.uint32((1 << half) - 1)
        below = lax.population_count(low)
        upper = rank >= below
        word = jnp.where(upper, word >> half, low)
        rank = jnp.where(upper, rank - below, rank)
        position = jnp.where(upper, position + half, position)
    return word_id * 32 + position.astype(jnp.int32)


def in_turn(turn: jax.Array, fn: Callable[..., Any], *args: Any) -> Any:
    """Computes fn(*args) once and only after `turn`, so that its temporaries are freed before later work.

    Args:
      turn: bool (), unknown to XLA: from `is_computed`, perhaps and-ed with others. False makes the result meaningless.
      fn: arrays -> a tree of arrays, without collectives.
    """
    fn = jax.jit(functools.partial(fn), inline=True)  # so that its three uses share one trace
    like = jax.eval_shape(fn, *args)

    def never(*_: Any) -> Any:
        return jax.tree.map(lambda x: as_varying_as(jnp.zeros(x.shape, x.dtype), x), like)

    return lax.platform_dependent(
        _any_over_vmap(turn) if is_shared() else turn,
        *args,
        cpu=lambda turn, *args: lax.cond(turn, fn, never, *args),
        default=lambda turn, *args: materialize(fn(*args)),
    )


@jax.custom_batching.custom_vmap
def _any_over_vmap(turn: jax.Array) -> jax.Array:
    """Reduces a flag by logical or under `vmap`, which would otherwise turn a branch on it into a select."""
    return turn


_any_over_vmap.def_vmap(lambda size, batched, turn: (_any_over_vmap(jnp.any(turn)), False))


def put_kept(
    values: jax.Array,
    at: jax.Array,
    words: jax.Array,
    starts: jax.Array,
    otherwise: jax.Array,
    *,
    add: bool = False,
    where: jax.Array | bool = True,
) -> jax.Array:
    """Writes or adds `values` to the kept entries of `otherwise`, if `where` is true.

    Two ways lead to one result. Few entries are scattered into the buffer. If more than one in 32 is kept, each entry
    fetches its value instead, by its rank starts[i / 32] + popcount of the bits below it in its word: an elementwise pass
    that XLA fuses with the code around it.

    Args:
      values: (K,) in the order of the set bits.
      at: int32 (K,), flat positions, ascending.
      words: uint32 (n_words,), packed mask with K set bits.
      starts: int32 (n_words,), from `word_starts`.
      otherwise: any shape of at most 32 * n_words entries.
      add: add instead of replacing.
      where: bool (), False leaves everything as it is.

    Returns:
      An array like `otherwise`.
    """
    if otherwise.dtype == jnp.bfloat16 and not add:  # as integers, which no backend widens
        bits = functools.partial(lax.bitcast_convert_type, new_dtype=jnp.uint16)
        put = put_kept(bits(values), at, words, starts, bits(otherwise), where=where)
        return lax.bitcast_convert_type(put, jnp.bfloat16)
    if is_scattered(values.size, otherwise.size):
        # N-dimensional positions: XLA scatters into a donated buffer in place only where no reshape stands between.
        first, *rest = jnp.unravel_index(at, otherwise.shape)
        out_of_bounds = otherwise.shape[0]  # which drops the write
        place = otherwise.at[(jnp.where(where, first, out_of_bounds), *rest)]
        write = place.add if add else place.set
        return write(values, mode="drop", unique_indices=True, indices_are_sorted=True)
    # With many values, each entry fetches its own. Its rank is its word's start plus the set bits below it in that word.
    lane = jnp.arange(32, dtype=jnp.uint32)[None, :]
    below = words[:, None] & ((jnp.uint32(1) << lane) - 1)
    rank = starts[:, None] + lax.population_count(below).astype(jnp.int32)
    kept = (((words[:, None] >> lane) & 1) > 0) & where
    shaped = lambda x: x.reshape(-1)[: otherwise.size].reshape(otherwise.shape)  # noqa: E731
    fetched = values.at[shaped(rank)].get(mode="clip")
    return jnp.where(shaped(kept), otherwise + fetched if add else fetched, otherwise)


def is_scattered(kept: int, size: int) -> bool:
    """Returns whether so few entries are kept that `put_kept` scatters by indices, rather than using the packed mask."""
    return kept * 32 <= size


def mask_from_indices(index: jax.Array, num_words: int) -> jax.Array:
    """Builds a packed mask of `num_words` words from distinct, ascending indices."""
    bit = jnp.uint32(1) << (index % 32).astype(jnp.uint32)
    words = jnp.zeros((num_words,), jnp.uint32)
    return words.at[index // 32].add(bit, mode="promise_in_bounds", indices_are_sorted=True)


def _as_rows(words: jax.Array, rows: Rows) -> jax.Array:
    return jnp.pad(words, (0, rows.count * rows.row_words - rows.words)).reshape(rows.count, rows.row_words)


def indices(words: jax.Array, *, rows: Rows) -> jax.Array:
    """Converts a packed mask to uint16 column indices, padding short rows with NO_COLUMN."""
    words = _as_rows(words & ones_mask(rows.size) if rows.size % 32 else words, rows)
    count = jnp.sum(lax.population_count(words).astype(jnp.int32), axis=1, keepdims=True)
    is_valid = jnp.arange(rows.k, dtype=jnp.int32)[None, :] < count
    columns = jnp.where(is_valid, row_indices(words, rows.k), NO_COLUMN)
    return columns.astype(jnp.uint16).reshape(-1)[: rows.kept]


def gather(x: jax.Array, columns: jax.Array, *, rows: Rows) -> jax.Array:
    """Gathers the entries of a flat array at the columns of `indices`, and 0 for their padding."""
    row = jnp.arange(rows.kept, dtype=jnp.int32) // rows.k
    at = jnp.where(columns == NO_COLUMN, rows.size, row * rows.block + columns)
    return x.at[materialize(at)].get(mode="fill", fill_value=0)


def ranks(words: jax.Array, *, rows: Rows, word_starts: Callable[..., jax.Array] = word_starts) -> jax.Array:
    """Returns each entry's place among the kept ones of a packed mask, or `rows.kept` if it is not kept."""
    words, lane = _as_rows(words, rows), jnp.arange(32, dtype=jnp.uint32)[None, None, :]
    below = lax.population_count(words[..., None] & ((jnp.uint32(1) << lane) - 1))
    rank = word_starts(words, rows.k)[..., None] + below.astype(jnp.int32)
    row_end = jnp.minimum((lax.broadcasted_iota(jnp.int32, rank.shape, 0) + 1) * rows.k, rows.kept)
    is_kept = (((words[..., None] >> lane) & 1) > 0) & (rank < row_end)
    return jnp.where(is_kept, rank, rows.kept).reshape(-1)[: rows.size]


def mask(columns: jax.Array, *, rows: Rows) -> jax.Array:
    """Converts distinct column indices (R * k,) to a packed mask, ignoring those beyond a row's end."""
    columns = columns.reshape(rows.count, rows.k).astype(jnp.int32)
    row = jnp.arange(rows.count, dtype=jnp.int32)[:, None]
    at = row * rows.block + columns
    # Padding gets a position beyond the last word, which the scatter drops. Adding distinct bits equals or-ing them.
    at = jnp.where((columns < rows.block) & (at < rows.size), at, rows.words * 32)
    bit = jnp.uint32(1) << (columns % 32).astype(jnp.uint32)
    return jnp.zeros((rows.words,), jnp.uint32).at[at // 32].add(bit, mode="drop")
