"""Provides helpers for the Pallas kernels: the launch, and the indices, bits and ranks of one row.

One program holds one row in registers. Buffers come in whole and flat, and every load and store masks the lanes that are
outside, because Pallas on Triton checks no bounds. A masked lane of a store must not point at an entry that another lane
writes: the interpreter writes the old value back there.
"""

import importlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels._rows import Rows


class LazyModule:
    """Imports a module at its first use, which a run on CPUs may never reach."""

    def __init__(self, name: str):
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # asked by tools that look through a module, such as doctest
            raise AttributeError(name)
        return getattr(importlib.import_module(self._name), name)


_BACKEND = "jax.experimental.pallas.triton"
pl: Any = LazyModule("jax.experimental.pallas")
plt: Any = LazyModule(_BACKEND)


def has_backend() -> bool:
    """Returns whether Pallas can be lowered to Triton, which it cannot from JAX 0.12.2 on. It imports both."""
    try:
        return bool(importlib.import_module(_BACKEND))
    except ImportError:
        return False


def call(
    kernel: Callable[..., None],
    name: str,
    programs: int,
    operands: Sequence[jax.Array],
    outputs: Sequence[tuple[int, Any]],
    *,
    into: Mapping[int, jax.Array] | None = None,
    num_warps: int,
    interpret: bool = False,
) -> list[jax.Array]:
    """Runs kernel(*operand refs, *output refs) in `programs` programs, by Pallas' Triton lowering.

    Args:
      kernel: reads and writes whole, flat buffers; `pl.program_id(0)` is its number.
      name: of the kernel in the compiled program.
      programs: number of programs, at least one.
      operands: arrays of any shape, given to the kernel flat.
      outputs: (entries, dtype) of each output. Entries that no program writes are undefined.
      into: output number -> an array that it replaces, of at least as many entries. It is written in place if XLA need not
        keep the old one, and entries that no program writes stay. The kernel gets no reference to the old array.
      num_warps: of each program.
      interpret: run by Pallas' interpreter, on any device.

    Returns:
      The outputs, flat; those in `into` as long as the array that they replace.
    """
    into = {i: jnp.ravel(x) for i, x in (into or {}).items()}
    arrays = equally_varying([*map(jnp.ravel, operands), *into.values()])
    shapes = [into[i].shape if i in into else (size,) for i, (size, _) in enumerate(outputs)]
    axis_type = jax.typeof(arrays[0]).manual_axis_type
    out_shape = [
        jax.ShapeDtypeStruct(shape, dtype, manual_axis_type=axis_type)
        for shape, (_, dtype) in zip(shapes, outputs, strict=True)
    ]

    def body(*refs):
        with jax.enable_x64(False):  # or sums of int32 would be int64
            kernel(*refs[: len(operands)], *refs[len(arrays) :])

    return pl.pallas_call(
        body,
        grid=(programs,),
        out_shape=out_shape,
        input_output_aliases={len(operands) + i: out for i, out in enumerate(into)},
        name=name,
        compiler_params=plt.CompilerParams(num_warps=num_warps, num_stages=1),
        interpret=interpret,
    )(*arrays)


def warps(block: int, entries_a_thread: int) -> int:
    """Returns the number of warps for a program that holds `block` entries, `entries_a_thread` in each thread."""
    return max(block // (32 * entries_a_thread), 1)


def as_varying_as(x: jax.Array, *others: Any) -> jax.Array:
    """Types `x` as varying along every axis along which one of the others varies, for `check_vma`."""
    axes = frozenset().union(*(jax.typeof(other).manual_axis_type.varying for other in others))
    missing = tuple(axes - jax.typeof(x).manual_axis_type.varying)
    return lax.pcast(x, missing, to="varying") if missing else x


def equally_varying(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Types all arrays as varying as the outputs of a kernel, which depend on all of them."""
    return [as_varying_as(x, *arrays) for x in arrays]


def tile(row: jax.Array, rows: Rows, start: jax.Array | int = 0, words: int | None = None) -> jax.Array:
    """Returns the flat indices (B / 32, 32) of a row's entries, or of `words` mask words from `start` on."""
    shape = (rows.row_words if words is None else words, 32)
    inside = lax.broadcasted_iota(jnp.int32, shape, 0) * 32 + lax.broadcasted_iota(jnp.int32, shape, 1)
    return row * rows.block + start * 32 + inside


def load_words(
    words_ref: jax.Ref, row: jax.Array, rows: Rows, start: jax.Array | int = 0, words: int | None = None
) -> jax.Array:
    """Loads a row's words (B / 32,) of a packed mask, with the padding bits cleared.

    With `words` only so many words, from the row's word `start` on.
    """
    count = rows.row_words if words is None else words
    word = row * rows.row_words + start + lax.iota(jnp.int32, count)
    loaded = plt.load(words_ref.at[word], mask=word < rows.words, other=jnp.uint32(0))
    if rows.size % 32:
        last = jnp.uint32((1 << rows.size % 32) - 1)
        loaded = loaded & jnp.where(word == rows.words - 1, last, jnp.uint32(0xFFFFFFFF))
    return loaded


def _bit_positions(num_words: int) -> jax.Array:
    return lax.broadcasted_iota(jnp.uint32, (num_words, 32), 1)


def unpack_bits(words: jax.Array) -> jax.Array:
    """Unpacks uint32 (n,) to bool (n, 32), lowest bit first."""
    return (lax.shift_right_logical(words[:, None], _bit_positions(words.size)) & 1) > 0


def pack_bits(bits: jax.Array) -> jax.Array:
    """Packs bool (n, 32) into uint32 (n,), lowest bit first."""
    # The bits are disjoint: their sum is their "or", which this backend cannot reduce by.
    return jnp.sum(
        lax.shift_left(bits.astype(jnp.uint32), _bit_positions(bits.shape[0])), axis=1, dtype=jnp.uint32
    )


def popcount(words: jax.Array) -> jax.Array:
    """Counts the set bits of each word by bit tricks, since Triton cannot compile lax.population_count."""
    add_fields = lambda x, by, mask: (x & mask) + (lax.shift_right_logical(x, jnp.uint32(by)) & mask)  # noqa: E731
    fields = add_fields(words, 1, jnp.uint32(0x55555555))
    fields = add_fields(fields, 2, jnp.uint32(0x33333333))
    fields = add_fields(fields, 4, jnp.uint32(0x0F0F0F0F))
    return lax.shift_right_logical(fields * jnp.uint32(0x01010101), jnp.uint32(24)).astype(jnp.int32)


def ranks(
    words: jax.Array, row: jax.Array, rows: Rows, before: jax.Array | int = 0, first: jax.Array | int = 0
) -> tuple[jax.Array, jax.Array]:
    """Returns the index in the payload of each kept entry of a row.

    A prefix sum over the row's words and popcounts inside a word: a sum over the entries themselves costs 30 times the
    shuffles, and Triton computes it again for each layout that uses it.

    Args:
      words: uint32 (B / 32,), from `load_words`; or fewer.
      row: number of the row.
      rows: how the leaf is cut.
      before: set bits of the row before `words`.
      first: where the payload begins in its buffer. Adding it to each index afterwards would spill registers.

    Returns:
      int32 (B / 32, 32) first + row * k + number of set bits before; the end of the payload where nothing is kept.
      bool (B / 32, 32), the first k set bits of the row (k_last in the last row).
    """
    count = popcount(words)
    below = lax.shift_left(jnp.uint32(1), _bit_positions(words.size)) - jnp.uint32(1)
    rank = (jnp.cumsum(count) - count + before)[:, None] + popcount(words[:, None] & below)
    kept = unpack_bits(words) & (rank < keeps(row, rows))
    return jnp.where(kept, first + row * rows.k + rank, first + rows.kept), kept


def fill_rest(
    out_ref: jax.Ref, words: jax.Array, row: jax.Array, rows: Rows, value: int, first: int | jax.Array = 0
) -> None:
    """Pads a row's output with `value` if it has fewer set bits than it keeps. The output begins at `first`."""
    count = jnp.sum(popcount(words))
    slot = lax.iota(jnp.int32, pl.next_power_of_2(rows.k))
    is_unused = (slot >= count) & (slot < keeps(row, rows))
    at = jnp.where(is_unused, row * rows.k + slot, rows.kept)
    plt.store(out_ref.at[first + at], jnp.full(slot.shape, value, out_ref.dtype), mask=is_unused)


def keeps(row: jax.Array, rows: Rows) -> jax.Array:
    """Returns how many entries a row keeps, which is 0 beyond the last row."""
    # Typed constants: with Python's own, the condition of select's loop fails to lower, an i1 against an i32.
    last = jnp.where(row == rows.count - 1, jnp.int32(rows.keeps_last), jnp.int32(0))
    return jnp.where(row < rows.count - 1, jnp.int32(rows.k), last)
