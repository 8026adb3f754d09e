"""Provides Triton helpers for a row's packed mask bits and the ranks of its kept entries.

One program holds one row in registers. Buffers come in whole and flat, and every load and store masks the lanes that are
outside, because Triton checks no bounds. Import this file in `<op>/triton.py` only: it needs Triton.
"""

import triton
import triton.language as tl


@triton.jit
def tile(first, words: tl.constexpr):
    """Returns the indices (words, 32) from `first` on, with one mask word per line."""
    return first + tl.arange(0, words)[:, None] * 32 + tl.arange(0, 32)[None, :]


@triton.jit
def load_words(words_ptr, first, words: tl.constexpr, size: tl.constexpr):
    """Loads `words` words from index `first` of a packed mask of `size` entries, with the padding bits cleared."""
    num_words: tl.constexpr = (size + 31) // 32
    word = first + tl.arange(0, words)
    bits = tl.load(words_ptr + word, mask=word < num_words, other=0)
    if size % 32 != 0:
        bits &= tl.where(word == num_words - 1, (1 << (size % 32)) - 1, 0xFFFFFFFF)
    return bits


@triton.jit
def pack_bits(bits):
    """Packs bool (n, 32) into uint32 (n,), lowest bit first."""
    lane = tl.arange(0, 32)[None, :].to(tl.uint32)
    # The bits are disjoint: their sum is their "or".
    return tl.sum(bits.to(tl.uint32) << lane, axis=1)


@triton.jit
def unpack_bits(words):
    """Unpacks uint32 (n,) to bool (n, 32)."""
    lane = tl.arange(0, 32)[None, :].to(tl.uint32)
    return ((words[:, None] >> lane) & 1) != 0


@triton.jit
def popcount(words):
    """Counts the set bits of each uint32."""
    fields = (words & 0x55555555) + ((words >> 1) & 0x55555555)
    fields = (fields & 0x33333333) + ((fields >> 2) & 0x33333333)
    fields = (fields & 0x0F0F0F0F) + ((fields >> 4) & 0x0F0F0F0F)
    return ((fields * 0x01010101) >> 24).to(tl.int32)


@triton.jit
def ranks(words):
    """Returns the number of set bits before each bit (n, 32), by a prefix sum over the words' popcounts.

    A sum over the entries themselves costs 30 times the shuffles, and Triton computes it again for each layout that uses it.
    """
    number = popcount(words)
    below = (1 << tl.arange(0, 32).to(tl.uint32)) - 1
    return (tl.cumsum(number) - number)[:, None] + popcount(words[:, None] & below[None, :])


@triton.jit
def keeps(row, count: tl.constexpr, k: tl.constexpr, k_last: tl.constexpr):
    """Returns how many entries a row keeps, which is 0 beyond the last row."""
    return tl.where(row < count - 1, k, tl.where(row == count - 1, k_last, 0))
