"""Selects the exact top-k of |x| in each row by a Pallas kernel, which searches the row in registers.

The bits of a non-negative float order like its value. The threshold, the k-th largest |x|, lies in an interval of bit
patterns, which each count of the entries at or above a trial narrows until exactly k reach it or one pattern is left.
The trial is guessed as in `reference.py`, by regula falsi on the logarithm of the count against |x|: 5 to 8 counts in a
row of 4096 normal entries, where halving takes 16 to 18.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _pallas
from pallas_kernels._pallas import pl, plt
from pallas_kernels._rows import Rows

# Many, for few warps a row: each count of the search crosses them.
ENTRIES_A_THREAD = 32
# Bit pattern of infinity; patterns above it are NaN.
_INFINITY = {"float32": 0x7F800000, "bfloat16": 0x7F80, "float16": 0x7C00}
# A key shifted by this is the pattern of a float32 that is proportional to the value.
_SHIFT = {"float32": 0, "bfloat16": 16, "float16": 13}
_LARGEST_FINITE = 0x7F7FFFFF
# Guided steps before the search halves the interval, which ends it within 31 more halvings.
GUESSES = 12


def _sort_keys(x: jax.Array, candidate: jax.Array) -> jax.Array:
    """Returns int32 keys that are ordered like |x|, with -1 for NaN and for entries that are not candidates."""
    if x.dtype.itemsize == 4:
        key = lax.bitcast_convert_type(x, jnp.int32) & 0x7FFFFFFF
    else:
        key = lax.bitcast_convert_type(x, jnp.uint16).astype(jnp.int32) & 0x7FFF
    return jnp.where(candidate & (key <= _INFINITY[x.dtype.name]), key, -1)


def _count_at_least(key: jax.Array, trial: jax.Array) -> jax.Array:
    """Counts the keys >= `trial` by the sign of their difference, which takes fewer instructions than a comparison."""
    return key.size - jnp.sum(lax.shift_right_logical(key - trial, jnp.int32(31)))


def _approx_log2(count: jax.Array) -> jax.Array:
    """Approximates 2^23 log2(2 count + 1) by the bits of a float, which are linear between powers of two."""
    return lax.bitcast_convert_type((2 * count + 1).astype(jnp.float32), jnp.int32)


class _Search(NamedTuple):
    """Holds the threshold search's state, with count(key >= low) = reached >= k > above = count(key >= high)."""

    step: jax.Array
    low: jax.Array
    high: jax.Array
    reached: jax.Array  # -1 at first: low = 0 may be reached by fewer than k
    above: jax.Array
    excess: jax.Array  # log(reached / k) and log(above / k), either with a weight below one
    lack: jax.Array
    was_enough: jax.Array  # of the last count
    stalled: jax.Array  # it found nothing between its trial and what was `high` before


def search(key: jax.Array, k: jax.Array, shift: int) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Finds a threshold that exactly k keys of a row reach, or the k-th largest key if ties prevent that.

    Args:
      key: int32 (B,), -1 for entries that must not be taken.
      k: int32 ().
      shift: left shift that turns a key into the bits of a float32 proportional to its value.

    Returns:
      int32 () each: the threshold; how many keys reach it (-1 if unknown, for a threshold of 0); the number of counts.
    """
    log_k = _approx_log2(k)

    def log_ratio(count):
        return (_approx_log2(count) - log_k).astype(jnp.float32)

    def value(pattern):
        bits = jnp.minimum(lax.shift_left(pattern, jnp.int32(shift)), jnp.int32(_LARGEST_FINITE))
        return lax.bitcast_convert_type(bits, jnp.float32)

    def narrow(now):
        low, high = value(now.low), value(now.high)
        guess = low + (high - low) * (now.excess / (now.excess - now.lack))
        guess = lax.shift_right_logical(lax.bitcast_convert_type(guess, jnp.int32), jnp.int32(shift))
        middle = now.low + lax.shift_right_logical(now.high - now.low, jnp.int32(1))
        guess = jnp.where(now.step < GUESSES, guess, middle)
        # Nothing lies right below `high`: the largest key that does. With ties it may be the threshold, which no guess
        # would meet.
        trial = lax.cond(now.stalled, lambda: jnp.max(jnp.where(key < now.high, key, -1)), lambda: guess)
        trial = jnp.minimum(jnp.maximum(trial, now.low + 1), now.high - 1)
        count = _count_at_least(key, trial)
        enough, ratio = count >= k, log_ratio(count)
        # Anderson and Bjoerck's weight for the end that stays where it was twice.
        weight = 1 - ratio / jnp.where(enough, now.excess, now.lack)
        weight = jnp.where(weight > 0, weight, jnp.float32(0.5))
        weight = jnp.where(enough == now.was_enough, weight, jnp.float32(1))
        return _Search(
            step=now.step + 1,
            low=jnp.where(enough, trial, now.low),
            high=jnp.where(enough, now.high, trial),
            reached=jnp.where(enough, count, now.reached),
            above=jnp.where(enough, now.above, count),
            excess=jnp.where(enough, ratio, now.excess * weight),
            lack=jnp.where(enough, now.lack * weight, ratio),
            was_enough=enough,
            stalled=~enough & (count == now.above),
        )

    start = _Search(
        step=jnp.int32(0),
        low=jnp.int32(0),
        high=jnp.max(key) + 1,
        reached=jnp.int32(-1),
        above=jnp.int32(0),
        excess=log_ratio(jnp.int32(key.size)),
        lack=log_ratio(jnp.int32(0)),
        was_enough=jnp.bool_(False),
        stalled=jnp.bool_(False),
    )
    end = lax.while_loop(lambda now: (now.reached != k) & (now.high - now.low > 1), narrow, start)
    return end.low, end.reached, end.step


def largest(x: jax.Array, candidate: jax.Array, k: jax.Array) -> jax.Array:
    """Returns the mask of the k largest candidate |x| of a row in registers. Ties go to the lower index.

    Args:
      x: float32, bfloat16 or float16 (B,).
      candidate: bool (B,), entries that may be taken; NaN never is.
      k: int32 ().
    """
    key = _sort_keys(x, candidate)
    threshold, reached, _ = search(key, k, _SHIFT[x.dtype.name])

    def settle_ties():
        above, tied = key > threshold, key == threshold
        return above | (tied & (jnp.cumsum(tied.astype(jnp.int32)) <= k - jnp.sum(above.astype(jnp.int32))))

    return lax.cond(reached == k, lambda: key >= threshold, settle_ties)


def select(x: jax.Array, *, rows: Rows, interpret: bool = False) -> jax.Array:
    """Returns the packed top-k mask of a flat leaf's rows, uint32 (rows.words,)."""

    def kernel(x_ref, words_ref):
        row = pl.program_id(0)
        keep = _pallas.keeps(row, rows)
        at = row * rows.block + lax.iota(jnp.int32, rows.block)
        inside = at < rows.size
        values = plt.load(x_ref.at[at], mask=inside, other=jnp.zeros((), x_ref.dtype))
        words = _pallas.pack_bits(largest(values, inside, keep).reshape(-1, 32))
        word = row * rows.row_words + lax.iota(jnp.int32, rows.row_words)
        plt.store(words_ref.at[word], words, mask=word < rows.words)

    out, warps = (rows.words, jnp.uint32), _pallas.warps(rows.block, ENTRIES_A_THREAD)
    return _pallas.call(kernel, "select_rows", rows.count, [x], [out], num_warps=warps, interpret=interpret)[
        0
    ]
