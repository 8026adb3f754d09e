"""Packs a bit mask by a Mosaic GPU kernel, with one program for each tile of 4096 entries."""

import jax
import jax.numpy as jnp

from pallas_kernels import _mosaic
from pallas_kernels._mosaic import pl, plgpu

WORDS = 128  # of a tile
TILE = 32 * WORDS


def pack(mask: jax.Array, *, interpret: bool = False) -> jax.Array:
    """Packs bool (R, B) into uint32 (R, B / 32), like `bits.pack`, where B is a multiple of 32."""

    def kernel(program, mask_ref, words_ref):
        # Four adjacent threads share a word.
        tiling = plgpu.Tiling(((32, 4), (8, 4), (1,)))
        layout = plgpu.Layout.TILED(tiling, warp_dims=(-5,), lane_dims=(-3, -2), vector_dim=-1)
        tile_ref = mask_ref.at[pl.ds(program * TILE, TILE)]
        if not interpret:  # the interpreter cannot reshape a reference
            tile_ref = tile_ref.reshape(WORDS, 32)
        bits = plgpu.load(tile_ref, layout=layout, optimized=False).reshape(WORDS, 32).astype(jnp.uint32)
        positions = plgpu.broadcasted_iota(jnp.uint32, (WORDS, 32), 1, layout=layout)
        words = jnp.sum(bits << positions, axis=1, dtype=jnp.uint32)
        plgpu.store(words_ref.at[pl.ds(program * WORDS, WORDS)], words, optimized=False)

    # Mosaic takes a bool in memory for a bit, and XLA for a byte. XLA fuses both steps into what computes the mask.
    padded = jnp.pad(mask.astype(jnp.uint8).reshape(-1), (0, -mask.size % TILE))
    out = padded.size // 32, jnp.uint32
    words = _mosaic.call(kernel, "pack_rows", padded.size // TILE, [padded], out, interpret)
    return words[: mask.size // 32].reshape(len(mask), -1)
