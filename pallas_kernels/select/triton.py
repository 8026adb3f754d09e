"""Selects the exact top-k of |x| in each row by a Triton kernel, which searches the row in registers.

The bits of a non-negative float order like its value. The threshold, the k-th largest |x|, lies in an interval of bit
patterns, which each count of the entries at or above a trial narrows until exactly k reach it or one pattern is left.
The trial is guessed as in `reference.py`, by regula falsi on the logarithm of the count against |x|: 5 to 8 counts in a
row of 4096 normal entries, where halving takes 16 to 18. Ties are settled on the packed words, and only in rows that have
some at the threshold.
"""

from typing import Any

import jax
import jax.numpy as jnp
import triton
import triton.language as tl

from pallas_kernels import _triton
from pallas_kernels._rows import Rows
from pallas_kernels._triton_rows import keeps, pack_bits, popcount, tile

# Many, for few warps a row: each count of the search crosses them.
ENTRIES_A_THREAD = 32
# Guided steps before the search halves the interval, which ends it within 31 more halvings.
GUESSES = tl.constexpr(12)


@triton.jit
def keys(x):
    """Returns int32 keys that are ordered like |x|, with -1 for NaN."""
    if x.dtype == tl.float32:
        key = x.to(tl.int32, bitcast=True) & 0x7FFFFFFF
        infinity = 0x7F800000
    else:
        key = x.to(tl.int16, bitcast=True).to(tl.int32) & 0x7FFF
        infinity = 0x7F80 if x.dtype == tl.bfloat16 else 0x7C00
    return tl.where(key > infinity, -1, key)


@triton.jit
def log(count):
    """Approximates 2^23 log2(2 count + 1), linearly between powers of two."""
    return (2 * count + 1).to(tl.float32).to(tl.int32, bitcast=True)


@triton.jit
def value(pattern, shift: tl.constexpr):
    """Converts a key to a finite float32 that is proportional to its value."""
    return tl.minimum(pattern << shift, 0x7F7FFFFF).to(tl.float32, bitcast=True)


@triton.jit
def lowest_bits(words, room):
    """Keeps only the lowest `room` set bits of each word."""
    end = tl.zeros_like(room)
    for i in tl.static_range(5):
        # The largest number of low bits whose set ones still fit into `room`, bit by bit.
        trial = end + (16 >> i)
        below = (tl.full(trial.shape, 1, tl.uint32) << trial.to(tl.uint32)) - 1
        end = tl.where(popcount(words & below) <= room, trial, end)
    below = (tl.full(end.shape, 1, tl.uint32) << end.to(tl.uint32)) - 1
    return tl.where(popcount(words) <= room, words, words & below)


@triton.jit
def threshold(key, k, shift: tl.constexpr):
    """Returns a key `low` and the count of keys >= it. Unless that count is k, `low` is the k-th largest key, which ties.

    `shift` leads from a key to the bits of a float32 that is proportional to its value.
    """
    # The threshold is in [low, high), and each trial is the zero of the line through log(count / k) at both ends (regula
    # falsi). A count is that of the keys >= its end. The first one at `low` is unknown, and -1 cannot be taken for k.
    step, low, high, count_low, count_high = 0, 0, tl.max(key) + 1, -1, 0
    log_k = log(k)
    log_ratio_low = (log(tl.full((), key.numel, tl.int32)) - log_k).to(tl.float32)
    log_ratio_high = (log(tl.full((), 0, tl.int32)) - log_k).to(tl.float32)
    false = k < 0  # as a tensor, since a loop's variables cannot be constants
    was_enough, stalled = false, false
    while (count_low != k) & (high - low > 1):
        at_low, at_high = value(low, shift), value(high, shift)
        guess = at_low + (at_high - at_low) * (log_ratio_low / (log_ratio_low - log_ratio_high))
        trial = guess.to(tl.int32, bitcast=True) >> shift
        trial = tl.where(step < GUESSES, trial, low + ((high - low) >> 1))
        if stalled:  # the last trial fell into a gap between keys, so try the largest key below it
            trial = tl.max(tl.where(key < high, key, -1))
        trial = tl.minimum(tl.maximum(trial, low + 1), high - 1)
        # The sign of a difference takes fewer instructions than a comparison.
        count = key.numel - tl.sum(((key - trial).to(tl.uint32) >> 31).to(tl.int32))
        enough, log_ratio = count >= k, (log(count) - log_k).to(tl.float32)
        # If one end moves twice in a row, the other's value is scaled down (Anderson-Bjorck), or it would never move.
        weight = 1 - log_ratio / tl.where(enough, log_ratio_low, log_ratio_high)
        weight = tl.where(weight > 0, weight, 0.5)
        weight = tl.where(enough == was_enough, weight, 1.0)
        stalled = (count < k) & (count == count_high)
        # The trial becomes the low end if enough keys reach it, and else the high end.
        low, high = tl.where(enough, trial, low), tl.where(enough, high, trial)
        count_low, count_high = tl.where(enough, count, count_low), tl.where(enough, count_high, count)
        log_ratio_low = tl.where(enough, log_ratio, log_ratio_low * weight)
        log_ratio_high = tl.where(enough, log_ratio_high * weight, log_ratio)
        was_enough, step = enough, step + 1
    return low, count_low


@triton.jit
def largest(x, candidate, k, key_bits: tl.constexpr):
    """Returns the packed mask of the k largest candidate |x| of a row. Ties go to the lower index.

    Args:
      x: float (B / 32, 32), held in registers.
      candidate: bool (B / 32, 32), entries that may be taken; NaN never is.
      k: int32 ().
      key_bits: of a key, 31 for float32 and 15 for the 16-bit types.
    """
    key = tl.where(candidate, keys(x), -1)
    shift: tl.constexpr = 13 if x.dtype == tl.float16 else 31 - key_bits
    low, reached = threshold(key, k, shift)
    if reached == k:
        words = pack_bits(key >= low)
    else:
        # There are ties at the threshold: take all larger keys, and fill up to k with the first tied ones.
        words = pack_bits(key > low)
        tied = pack_bits(key == low)
        number = popcount(tied)
        before = tl.cumsum(number) - number
        words |= lowest_bits(tied, k - tl.sum(popcount(words)) - before)
    return words


@triton.jit
def select_rows(
    x_ptr,
    words_ptr,
    num_words: tl.constexpr,
    size: tl.constexpr,
    count: tl.constexpr,
    k: tl.constexpr,
    k_last: tl.constexpr,
    block: tl.constexpr,
    key_bits: tl.constexpr,
):
    # One program selects in one row.
    row = tl.program_id(0)
    keep = keeps(row, count, k, k_last)
    at = tile(row * block, block // 32)
    x = tl.load(x_ptr + at, mask=at < size, other=0.0)
    words = largest(x, at < size, keep, key_bits)
    word = row * (block // 32) + tl.arange(0, block // 32)
    tl.store(words_ptr + word, words, mask=word < num_words)


def select_words(x: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Returns the packed top-k mask of a flat leaf's rows, uint32 (rows.words,)."""
    constants: dict[str, Any] = {
        "num_words": rows.words,
        "size": rows.size,
        "count": rows.count,
        "k": rows.k,
        "k_last": rows.keeps_last,
        "block": rows.block,
        "key_bits": 8 * x.dtype.itemsize - 1,
    }
    (out,) = _triton.call(
        select_rows,
        "select_rows",
        rows.count,
        [x],
        [(rows.words, jnp.uint32)],
        constants=constants,
        num_warps=_triton.warps(rows.block, ENTRIES_A_THREAD),
        interpret=interpret,
    )
    return out
