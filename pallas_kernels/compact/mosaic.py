"""Implements the compaction kernels in Mosaic GPU, where each warp iterates over the set bits of one row."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _mosaic
from pallas_kernels._mosaic import WARPS, pl
from pallas_kernels._rows import Rows
from pallas_kernels.compact.reference import NO_COLUMN


def _launch_per_row(on_row: Callable[..., None], name: str, rows: Rows, *call: Any) -> jax.Array:
    """Runs on_row(row, *refs) for each row. `call` holds the other arguments of `_mosaic.call`."""

    def kernel(program, *refs):
        end = jnp.minimum((program + 1) * WARPS, rows.count)
        _mosaic.for_each(program * WARPS, end, lambda row: on_row(row, *refs))

    return _mosaic.call(kernel, name, -(-rows.count // WARPS), *call)


def _row_word_range(row: jax.Array, rows: Rows) -> tuple[jax.Array, jax.Array]:
    return row * rows.row_words, jnp.minimum((row + 1) * rows.row_words, rows.words)


def _popcount(words: jax.Array) -> jax.Array:
    """Counts the set bits of each word by bit tricks, since Mosaic GPU cannot lower lax.population_count."""
    add_fields = lambda x, by, mask: (x & mask) + (lax.shift_right_logical(x, jnp.uint32(by)) & mask)  # noqa: E731
    fields = add_fields(words, 1, jnp.uint32(0x55555555))
    fields = add_fields(fields, 2, jnp.uint32(0x33333333))
    fields = add_fields(fields, 4, jnp.uint32(0x0F0F0F0F))
    return lax.shift_right_logical(fields * jnp.uint32(0x01010101), jnp.uint32(24)).astype(jnp.int32)


def _keeps(row: jax.Array, rows: Rows) -> jax.Array:
    """Returns how many entries a row keeps."""
    return jnp.where(row < rows.count - 1, jnp.int32(rows.k), jnp.int32(rows.keeps_last))


def word_starts(words: jax.Array, k: int, *, interpret: bool = False) -> jax.Array:
    """Counts the kept entries before each word of the packed rows, like `reference.word_starts`."""
    rows = Rows(32 * words.size, 32 * words.shape[1])

    def on_row(row, words_ref, starts_ref):
        def on_word(word, start):
            starts_ref[word] = start
            return start + _popcount(words_ref[word])

        lax.fori_loop(*_row_word_range(row, rows), on_word, row * k)

    starts = _launch_per_row(on_row, "word_starts", rows, [words], (words.size, jnp.int32), interpret)
    return starts.reshape(words.shape)


def indices(words: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Converts a packed mask to column indices, like `reference.indices`."""

    def on_row(row, words_ref, out_ref):
        end = row * rows.k + _keeps(row, rows)

        def on_word(word, slot):
            def take_lowest_bit(state):
                bits, slot = state
                lowest = bits & (jnp.uint32(0) - bits)  # popcount(lowest - 1) is this bit's index
                out_ref[slot] = (word * 32 + _popcount(lowest - 1) - row * rows.block).astype(jnp.uint16)
                return bits ^ lowest, slot + 1

            unpadded = jnp.uint32(0xFFFFFFFF) >> jnp.maximum(word * 32 + 32 - rows.size, 0).astype(jnp.uint32)
            start = words_ref[word] & unpadded, slot
            return lax.while_loop(lambda s: (s[0] != 0) & (s[1] < end), take_lowest_bit, start)[1]

        first_unused = lax.fori_loop(*_row_word_range(row, rows), on_word, row * rows.k)

        @pl.loop(first_unused, end)
        def _(slot):
            out_ref[slot] = jnp.asarray(NO_COLUMN, out_ref.dtype)

    return _launch_per_row(on_row, "index_rows", rows, [words], (rows.kept, jnp.uint16), interpret)


def mask(columns: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Converts ascending column indices to a packed mask, like `reference.mask`."""

    def on_row(row, columns_ref, words_ref):
        # Each word consumes the next columns that fall into it. The state is (number j of the next column, its position).
        def position(j):
            """Returns the flat position of the row's column number j, which for padding lies beyond the row."""
            column = columns_ref[row * rows.k + jnp.minimum(j, rows.k - 1)].astype(jnp.int32)
            return jnp.where(j < rows.k, row * rows.block + jnp.minimum(column, rows.block), rows.size)

        def take(state):
            packed, j, at = state
            return packed | (jnp.uint32(1) << (at & 31).astype(jnp.uint32)), j + 1, position(j + 1)

        def on_word(word, state):
            end = jnp.minimum(word * 32 + 32, rows.size)
            words_ref[word], j, at = lax.while_loop(lambda s: s[2] < end, take, (jnp.uint32(0), *state))
            return j, at

        lax.fori_loop(*_row_word_range(row, rows), on_word, (jnp.int32(0), position(jnp.int32(0))))

    return _launch_per_row(on_row, "mask_rows", rows, [columns], (rows.words, jnp.uint32), interpret)
