"""Packs and unpacks bit masks by Pallas kernels, with one program for each block of a row."""

import math

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _pallas
from pallas_kernels._pallas import pl, plt
from pallas_kernels.bits.reference import num_words

ENTRIES_A_THREAD = 32


def _program_block(size: int, block: int) -> tuple[int, jax.Array, jax.Array]:
    """Returns the number of blocks in a row of `size`, and this program's row and block."""
    blocks = -(-size // block)
    program = pl.program_id(0)
    row = lax.div(program, jnp.int32(blocks))
    return blocks, row, program - row * blocks


def pack(mask: jax.Array, block: int, *, into: jax.Array | None = None, interpret: bool = False) -> jax.Array:
    """Packs a mask (..., n) into uint32 (..., ceil(n / 32)), or into the flat buffer `into`."""
    *lead, size = mask.shape
    words = num_words(size)

    def kernel(mask_ref, words_ref):
        _, row, part = _program_block(size, block)
        column = part * block + lax.iota(jnp.int32, block)
        bits = plt.load(
            mask_ref.at[row * size + column], mask=column < size, other=jnp.zeros((), mask_ref.dtype)
        )
        word = part * (block // 32) + lax.iota(jnp.int32, block // 32)
        packed = _pallas.pack_bits(((bits != 0) & (column < size)).reshape(-1, 32))
        plt.store(words_ref.at[row * words + word], packed, mask=word < words)

    programs = math.prod(lead) * -(-size // block)
    output, warps = (math.prod(lead) * words, jnp.uint32), _pallas.warps(block, ENTRIES_A_THREAD)
    out = _pallas.call_single_output(kernel, "pack_rows", programs, [mask], output, into, warps, interpret)
    return out.reshape(*lead, words) if into is None else out


def unpack(
    words: jax.Array, size: int, block: int, *, into: jax.Array | None = None, interpret: bool = False
) -> jax.Array:
    """Unpacks uint32 (..., ceil(size / 32)) to bool (..., size), or into the flat buffer `into`."""
    *lead, length = words.shape

    def kernel(words_ref, mask_ref):
        _, row, part = _program_block(size, block)
        word = part * (block // 32) + lax.iota(jnp.int32, block // 32)
        packed = plt.load(words_ref.at[row * length + word], mask=word < length, other=jnp.uint32(0))
        bits = _pallas.unpack_bits(packed).reshape(block)
        column = part * block + lax.iota(jnp.int32, block)
        plt.store(mask_ref.at[row * size + column], bits, mask=column < size)

    programs = math.prod(lead) * -(-size // block)
    output, warps = (math.prod(lead) * size, jnp.bool_), _pallas.warps(block, ENTRIES_A_THREAD)
    out = _pallas.call_single_output(kernel, "unpack_rows", programs, [words], output, into, warps, interpret)
    return out.reshape(*lead, size) if into is None else out
