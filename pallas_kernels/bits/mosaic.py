"""Packs and unpacks bit masks by Mosaic GPU kernels, with one program for each tile of 4096 entries.

Mosaic takes a bool in memory for one bit and XLA for a byte. So the kernels see uint8, and XLA fuses the conversion into
what makes or uses the mask.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _mosaic
from pallas_kernels._mosaic import plgpu
from pallas_kernels._pallas import pl
from pallas_kernels.bits.reference import num_words

WORDS = 128  # of a tile


def _register_layout() -> Any:
    """Returns a layout in which four adjacent threads share a word and load single, possibly unaligned entries."""
    tiling = plgpu.Tiling(((32, 4), (8, 4), (1,)))
    return plgpu.Layout.TILED(tiling, warp_dims=(-5,), lane_dims=(-3, -2), vector_dim=-1)


def _bit_positions() -> jax.Array:
    return plgpu.broadcasted_iota(jnp.uint32, (WORDS, 32), 1, layout=_register_layout())


def _tile_ref(ref: Any, first: jax.Array, interpret: bool) -> Any:
    """Returns a reference to the tile at `first`, which stays flat in the interpreter, since that cannot reshape it."""
    flat = ref.at[pl.ds(first, 32 * WORDS)]
    return flat if interpret else flat.reshape(WORDS, 32)


def _make_tiled_kernel(
    shape: tuple[int, ...], on_tile: Callable, on_word: Callable
) -> tuple[Callable[..., None], int]:
    """Builds a kernel that processes a mask by tiles and its tail by words, and returns it with its grid size.

    `on_tile` takes (first entry, first word, *refs), and `on_word` takes (first entry, word, number of entries, *refs).
    """
    size = shape[-1] if shape[-1] % 32 else math.prod(shape)  # without pad bits, all rows are one
    words, full_tiles = num_words(size), size // (32 * WORDS)
    tiles = -(-words // WORDS)

    def kernel(program, *refs):
        row = lax.div(program, jnp.int32(tiles))
        tile = program - row * tiles
        offsets = lambda word: (row * size + word * 32, row * words + word)  # noqa: E731
        if full_tiles:
            pl.when(tile < full_tiles)(lambda: on_tile(*offsets(tile * WORDS), *refs))
        if tiles > full_tiles:
            on_tail = lambda word: on_word(*offsets(word), jnp.minimum(size - word * 32, 32), *refs)  # noqa: E731
            pl.when(tile == full_tiles)(lambda: _mosaic.for_each(full_tiles * WORDS, words, on_tail))

    return kernel, math.prod(shape) // size * tiles


def pack(mask: jax.Array, *, into: jax.Array | None = None, interpret: bool = False) -> jax.Array:
    """Packs a mask into uint32 words, like `pallas.pack`."""

    def on_tile(first, word, mask_ref, words_ref):
        tile = plgpu.load(_tile_ref(mask_ref, first, interpret), layout=_register_layout(), optimized=False)
        bits = tile.reshape(WORDS, 32).astype(jnp.uint32)
        packed = jnp.sum(jnp.minimum(bits, 1) << _bit_positions(), axis=1, dtype=jnp.uint32)
        plgpu.store(words_ref.at[pl.ds(word, WORDS)], packed, optimized=False)

    def on_word(first, word, count, mask_ref, words_ref):
        def add(i, packed):
            return packed | (jnp.minimum(mask_ref[first + i].astype(jnp.uint32), 1) << i.astype(jnp.uint32))

        words_ref[word] = lax.fori_loop(0, count, add, jnp.uint32(0))

    shape = (*mask.shape[:-1], num_words(mask.shape[-1]))
    mask = mask.astype(jnp.uint8) if mask.dtype == bool else mask
    kernel, programs = _make_tiled_kernel(mask.shape, on_tile, on_word)
    out = _mosaic.call(kernel, "pack_rows", programs, [mask], (math.prod(shape), jnp.uint32), into, interpret)
    return out.reshape(shape) if into is None else out


def unpack(
    words: jax.Array, size: int, *, into: jax.Array | None = None, interpret: bool = False
) -> jax.Array:
    """Unpacks uint32 words into a mask, like `pallas.unpack`."""

    def on_tile(first, word, words_ref, mask_ref):
        packed = plgpu.load(
            words_ref.at[pl.ds(word, WORDS)], layout=_register_layout().reduce(1), optimized=False
        )
        bits = ((lax.broadcast_in_dim(packed, (WORDS, 32), (0,)) >> _bit_positions()) & 1).astype(jnp.uint8)
        tile = _tile_ref(mask_ref, first, interpret)
        plgpu.store(tile, bits.reshape(tile.shape), optimized=False)

    def on_word(first, word, count, words_ref, mask_ref):
        packed = words_ref[word]

        @pl.loop(0, count)
        def _(i):
            mask_ref[first + i] = ((packed >> i.astype(jnp.uint32)) & 1).astype(jnp.uint8)

    shape = (*words.shape[:-1], size)
    into = None if into is None else into.astype(jnp.uint8)
    kernel, programs = _make_tiled_kernel(shape, on_tile, on_word)
    out = _mosaic.call(
        kernel, "unpack_rows", programs, [words], (math.prod(shape), jnp.uint8), into, interpret
    )
    return (out.reshape(shape) if into is None else out) != 0
