"""Converts masks to column indices and back as Pallas kernels, by a prefix sum inside the row.

Row r's list starts at r * k whatever the other rows hold, because every row but the last keeps k. One program for each row.
"""

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _pallas
from pallas_kernels._pallas import pl, plt
from pallas_kernels._rows import Rows
from pallas_kernels.compact.reference import NO_COLUMN

# With 32 a program needs twice the registers, so fewer run at a time.
ENTRIES_A_THREAD = 16


def indices(words: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Converts a packed mask to uint16 column indices, padded with NO_COLUMN."""

    def kernel(words_ref, out_ref):
        row = pl.program_id(0)
        words = _pallas.load_words(words_ref, row, rows)
        place, kept = _pallas.ranks(words, row, rows)
        column = _pallas.tile(row, rows) - row * rows.block
        plt.store(out_ref.at[place], column.astype(jnp.uint16), mask=kept)
        _pallas.fill_rest(out_ref, words, row, rows, NO_COLUMN)

    out, warps = (rows.kept, jnp.uint16), _pallas.warps(rows.block, ENTRIES_A_THREAD)
    return _pallas.call(
        kernel, "index_rows", rows.count, [words], [out], num_warps=warps, interpret=interpret
    )[0]


def mask(columns: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Converts ascending column indices (R * k,) to a packed mask, ignoring those beyond a row's end.

    Each word finds its first column by bisection of the row's list, then takes columns while they belong to it. That
    needs no atomics, so nothing has to be zeroed first.
    """

    def kernel(columns_ref, words_ref):
        row = pl.program_id(0)
        word = lax.iota(jnp.int32, rows.row_words)
        length = jnp.minimum(rows.size - row * rows.block, rows.block)

        def column_at(j):
            at = jnp.where(j < rows.k, row * rows.k + j, 0)
            value = plt.load(columns_ref.at[at], mask=j < rows.k, other=jnp.zeros((), columns_ref.dtype))
            return jnp.where(j < rows.k, value.astype(jnp.int32), NO_COLUMN)

        def halve(i, num_below):
            # The number of columns below the word, bit by bit from the highest.
            trial = num_below + lax.shift_left(jnp.int32(1), rows.k.bit_length() - 1 - i)
            return jnp.where((trial <= rows.k) & (column_at(trial - 1) < word * 32), trial, num_below)

        first = lax.fori_loop(0, rows.k.bit_length(), halve, jnp.zeros((rows.row_words,), jnp.int32))

        def next_column(j):
            column = column_at(j)
            return column, (column < length) & (column < word * 32 + 32)

        def take(state):
            j, packed, column, more = state
            bit = lax.shift_left(jnp.uint32(1), (column & 31).astype(jnp.uint32))
            packed = jnp.where(more, packed | bit, packed)
            return j + 1, packed, *next_column(j + 1)

        start = first, jnp.zeros((rows.row_words,), jnp.uint32), *next_column(first)
        _, packed, _, _ = lax.while_loop(lambda s: jnp.max(s[3].astype(jnp.int32)) > 0, take, start)
        at = row * rows.row_words + word
        plt.store(words_ref.at[at], packed, mask=at < rows.words)

    out = rows.words, jnp.uint32
    return _pallas.call(kernel, "mask_rows", rows.count, [columns], [out], num_warps=1, interpret=interpret)[
        0
    ]
