"""Implements the compaction kernels in Mosaic GPU, where each warp iterates over the set bits of one row."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _mosaic
from pallas_kernels._mosaic import WARPS
from pallas_kernels._pallas import keeps, pl, popcount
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


def _for_each_kept(words_ref: Any, row: jax.Array, rows: Rows, visit: Callable[..., None]) -> tuple[Any, Any]:
    """Calls visit(output slot, index in the leaf) for each kept entry of a row, and returns the unused slots' range."""
    end = row * rows.k + keeps(row, rows)

    def on_word(word, slot):
        def take(state):
            bits, slot = state
            lowest = bits & (jnp.uint32(0) - bits)
            visit(slot, word * 32 + popcount(lowest - 1))
            return bits ^ lowest, slot + 1

        real = jnp.uint32(0xFFFFFFFF) >> jnp.maximum(word * 32 + 32 - rows.size, 0).astype(jnp.uint32)
        return lax.while_loop(lambda s: (s[0] != 0) & (s[1] < end), take, (words_ref[word] & real, slot))[1]

    return lax.fori_loop(*_row_word_range(row, rows), on_word, row * rows.k), end


def _write_compacted(
    words_ref: Any, out_ref: Any, row: jax.Array, rows: Rows, entry: Callable, fill: int
) -> None:
    """Writes entry(index) for each kept entry of a row, and pads with `fill` if it has too few set bits."""

    def put(slot, at):
        out_ref[slot] = entry(at)

    @pl.loop(*_for_each_kept(words_ref, row, rows, put))
    def _(slot):
        out_ref[slot] = jnp.asarray(fill, out_ref.dtype)


def compact(
    x: jax.Array, words: jax.Array, *, rows: Rows, into: jax.Array | None = None, interpret: bool = False
) -> jax.Array:
    """Gathers the entries that a packed mask keeps, like `pallas.compact`."""

    def on_row(row, x_ref, words_ref, out_ref):
        _write_compacted(words_ref, out_ref, row, rows, lambda at: x_ref[at], 0)

    return _launch_per_row(on_row, "compact_rows", rows, [x, words], (rows.kept, x.dtype), into, interpret)


def scatter(
    buffer: jax.Array, values: jax.Array, words: jax.Array, *, rows: Rows, interpret: bool = False
) -> jax.Array:
    """Scatters values into the entries that a packed mask keeps, like `pallas.scatter`."""

    def on_row(row, values_ref, words_ref, out_ref):
        def put(slot, at):
            out_ref[at] = values_ref[slot]

        _for_each_kept(words_ref, row, rows, put)

    return _launch_per_row(
        on_row, "scatter_rows", rows, [values, words], (rows.size, buffer.dtype), buffer, interpret
    )


def indices(
    words: jax.Array, *, rows: Rows, into: jax.Array | None = None, interpret: bool = False
) -> jax.Array:
    """Converts a packed mask to column indices, like `pallas.indices`."""

    def on_row(row, words_ref, out_ref):
        _write_compacted(
            words_ref, out_ref, row, rows, lambda at: (at - row * rows.block).astype(jnp.uint16), NO_COLUMN
        )

    return _launch_per_row(on_row, "index_rows", rows, [words], (rows.kept, jnp.uint16), into, interpret)


def mask(
    columns: jax.Array, *, rows: Rows, into: jax.Array | None = None, interpret: bool = False
) -> jax.Array:
    """Converts ascending column indices to a packed mask, like `pallas.mask`."""

    def on_row(row, columns_ref, words_ref):
        def position(j):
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

    return _launch_per_row(on_row, "mask_rows", rows, [columns], (rows.words, jnp.uint32), into, interpret)
