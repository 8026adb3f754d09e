"""Selects the exact top-k of |x| in each row in plain JAX, by searching for the threshold.

The bits of a non-negative float order like its value, so the k-th largest |x| of a row is found by narrowing an integer
interval of bit patterns; each step is one compare-and-count pass over the row, and nothing is sorted. The next trial is
where the logarithm of the count, taken as linear in |x|, would reach log k (regula falsi with Illinois weights): a
quarter of the passes of plain halving, to which the search falls back. Once at most `_FEW` entries of each row are left
in its interval, they are copied out and the search ends on them. Entries that tie at the threshold are taken from the
lowest index up, by a second search over the index that runs only where there is a tie.
"""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.codecs.bits import pack
from _scape_common.mesh.axis import as_varying_as
from pallas_kernels._rows import Rows
from pallas_kernels.compact import row_indices

_LARGEST_FINITE, _INFINITY = 0x7F7FFFFF, 0x7F800000
# Number of entries of a row that are copied out for the end of the search.
_FEW = 128
# Guided steps before the search halves the interval, which ends within 31 more.
_GUESSES = 24


class _Interval(NamedTuple):
    """Brackets each row's threshold by keys with count(key >= low) = reached >= need > above = count(key >= high)."""

    low: jax.Array
    high: jax.Array
    reached: jax.Array
    above: jax.Array

    def needs_narrowing(self, need: jax.Array, few: int) -> jax.Array:
        """Returns for each row whether its threshold is still unknown, and more than `few` entries could be it."""
        is_found = (self.reached == need) | (self.high - self.low <= 1)
        num_candidates = self.reached - self.above  # the keys in [low, high)
        return ~is_found & (num_candidates > few)


def _fold_column_slices(
    width: int, part: Callable[[slice], jax.Array], combine: Callable[[jax.Array, jax.Array], jax.Array]
) -> jax.Array:
    """Evaluates `part` on up to four slices of the columns, and combines the results elementwise.

    On CPU a reduction of integers vectorises only in this form, and only if each slice is computed by itself. More slices
    are a little faster, and take far longer to compile.
    """
    parts = math.gcd(width, 4)
    n = width // parts
    return functools.reduce(combine, [part(slice(i * n, (i + 1) * n)) for i in range(parts)])


def _count_per_row(width: int, chosen: Callable[[slice], jax.Array]) -> jax.Array:
    """Counts the entries of each row that the function `chosen` of a column slice selects."""
    folded = _fold_column_slices(width, lambda columns: chosen(columns).astype(jnp.int32), jnp.add)
    # Float32 counts exactly up to 2^24 and is faster across lanes.
    return jnp.sum(folded.astype(jnp.float32 if width <= 1 << 24 else jnp.int32), axis=1).astype(jnp.int32)


def _bits_to_float(bits: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(jnp.minimum(bits, _LARGEST_FINITE), jnp.float32)


def _narrow(key: jax.Array, need: jax.Array, interval: _Interval, few: int) -> _Interval:
    """Narrows each row's interval around the top-k threshold, until it is known or at most `few` candidates remain."""

    def log_ratio(count):
        return jnp.log(jnp.maximum(count, 0.5).astype(jnp.float32) / jnp.maximum(need, 0.5))

    def step(state):
        # log(count / need) is `excess` >= 0 at the low end and `lack` < 0 at the high end. The guess is that line's zero.
        i, current, excess, lack, was_enough = state
        guess = _bits_to_float(current.low) + (_bits_to_float(current.high) - _bits_to_float(current.low)) * (
            excess / (excess - lack)
        )
        guess = lax.bitcast_convert_type(guess, jnp.int32)
        trial = jnp.where(i < _GUESSES, guess, current.low + (current.high - current.low) // 2)
        trial = jnp.clip(trial, current.low + 1, jnp.maximum(current.high - 1, current.low + 1))
        count = _count_per_row(key.shape[1], lambda at: key[:, at] >= trial[:, None])
        enough, ratio = count >= need, log_ratio(count)
        raise_low, drop_high = (current.needs_narrowing(need, few) & side for side in (enough, ~enough))
        new = _Interval(
            jnp.where(raise_low, trial, current.low),
            jnp.where(drop_high, trial, current.high),
            jnp.where(raise_low, count, current.reached),
            jnp.where(drop_high, count, current.above),
        )
        # The Illinois rule: if one end moves twice in a row, halve the other's value, so that the guesses do not stall.
        lack = jnp.where(enough, jnp.where(was_enough, lack / 2, lack), ratio)
        excess = jnp.where(enough, ratio, jnp.where(was_enough, excess, excess / 2))
        return i + 1, new, excess, lack, enough

    # Under shard_map's check_vma a loop carry must start with the type it ends with.
    start = (
        as_varying_as(jnp.int32(0), key),
        interval,
        log_ratio(interval.reached),
        jnp.minimum(log_ratio(interval.above), -0.1),
        as_varying_as(jnp.zeros(need.shape, bool), key),
    )
    return lax.while_loop(lambda state: jnp.any(state[1].needs_narrowing(need, few)), step, start)[1]


def select(x: jax.Array, k: jax.Array | int, valid: jax.Array | None = None) -> jax.Array:
    """Returns the mask of the k largest |x| of each row. Ties go to the lower index, and NaN is never selected.

    Args:
      x: float32 (R, B).
      k: int32 () or (R,), entries kept in each row, 0 <= k <= B; may be traced.
      valid: bool (R, B) or None, entries that may be taken.

    Returns:
      bool (R, B) with exactly min(k, number of candidates) set in each row.
    """
    num_rows, width = x.shape
    key = lax.bitcast_convert_type(jnp.abs(x.astype(jnp.float32)), jnp.int32)
    key = jnp.where(key > _INFINITY, -1, key)  # NaN; a key of -1 is below every threshold
    if valid is not None:
        key = jnp.where(valid, key, -1)

    def start(fill):
        return as_varying_as(jnp.full((num_rows,), fill, jnp.int32), key)

    candidates = start(width) if valid is None else _count_per_row(width, lambda at: valid[:, at])
    need = jnp.minimum(
        as_varying_as(jnp.broadcast_to(jnp.asarray(k, jnp.int32), (num_rows,)), key), candidates
    )
    high = jnp.max(_fold_column_slices(width, lambda at: key[:, at], jnp.maximum), axis=1, initial=-1) + 1
    # Rows that keep nothing need no search; their threshold is set below.
    reached = jnp.where(need == 0, need, candidates)
    interval = _Interval(start(0), high, reached, start(0))

    few = min(_FEW, width)
    interval = _narrow(key, need, interval, few)
    kth_key, num_reached = _finish_search(key, need, interval, few)
    threshold = jnp.where(need == 0, jnp.iinfo(jnp.int32).max, kth_key)

    # Rows that reach more than they need have a tie at the threshold: keep those of index <= last.
    column = jnp.arange(width, dtype=jnp.int32)[None, :]
    index_bits = max(width - 1, 1).bit_length()

    def chosen(at, last):
        return (key[:, at] > threshold[:, None]) | (
            (key[:, at] == threshold[:, None]) & (column[:, at] <= last[:, None])
        )

    def halve_index(state):
        bit, last = state
        # `last` grows while the ties below it are still fewer than needed.
        trial = last | (jnp.int32(1) << bit)
        n = _count_per_row(width, lambda at: chosen(at, trial - 1))
        return bit - 1, jnp.where(n < need, trial, last)

    has_no_ties = jnp.all(num_reached == need)
    steps = jnp.where(has_no_ties, -1, index_bits - 1)
    _, last = lax.while_loop(lambda s: s[0] >= 0, halve_index, (steps, start(0)))
    return chosen(slice(None), jnp.where(has_no_ties, width, last))


def _finish_search(
    key: jax.Array, need: jax.Array, interval: _Interval, few: int
) -> tuple[jax.Array, jax.Array]:
    """Finishes the threshold search on a compact copy of the candidates, and returns (threshold, count reaching it)."""
    num_rows, width = key.shape
    words = pack((key >= interval.low[:, None]) & (key < interval.high[:, None]))
    row = jnp.arange(num_rows, dtype=jnp.int32)[:, None]
    candidates = key.reshape(-1).at[row * width + row_indices(words, few)].get(mode="promise_in_bounds")
    count = jnp.sum(lax.population_count(words), axis=1, keepdims=True).astype(jnp.int32)
    candidates = jnp.where(jnp.arange(few, dtype=jnp.int32)[None, :] < count, candidates, -1)
    # The keys above the interval are taken for sure, so the copy needs that many fewer.
    remaining = _Interval(
        interval.low, interval.high, interval.reached - interval.above, jnp.zeros_like(interval.above)
    )
    remaining = _narrow(candidates, need - interval.above, remaining, few=0)
    return remaining.low, remaining.reached + interval.above


def select_words(
    x: jax.Array,
    k: jax.Array | None = None,
    first_row: jax.Array | None = None,
    *,
    rows: Rows,
    pack: Callable[..., jax.Array] = pack,
) -> jax.Array:
    """Returns the packed top-k mask of a flat leaf's rows. `k` may have each row's count in place of those of `rows`.

    With `first_row`, the mask is that of a window of len(k) full rows. Rows beyond the leaf's last are empty.
    """
    count = rows.count if k is None else len(k)
    if not rows.count:
        return jnp.zeros((count * rows.row_words,), jnp.uint32)
    grid = jnp.pad(x, (0, rows.block - rows.last), constant_values=jnp.nan).reshape(rows.count, rows.block)
    row = jnp.arange(count, dtype=jnp.int32)
    k = jnp.where(row == rows.count - 1, rows.keeps_last, rows.k) if k is None else k
    if first_row is not None:
        return pack(select(grid.at[row + first_row].get(mode="fill", fill_value=jnp.nan), k)).reshape(-1)
    return pack(select(grid, k)).reshape(-1)[: rows.words]
