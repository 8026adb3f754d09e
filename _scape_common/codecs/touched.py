"""Flags the rows and columns of each parameter that have a nonzero gradient, so that all workers leave the others alone.

A code of a few bits per entry cannot express zero: where a gradient is zero, the dequantized value is noise. So workers also
send which rows and columns of a leaf have a nonzero entry. Those of unused tokens, frozen layers and idle experts have none.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from _scape_common.arrays.fusion import materialize, materialize_on_cpu
from _scape_common.arrays.shared_code import split
from _scape_common.codecs.bits import pack, unpack

MIN_COLUMNS = MIN_ROWS = 32  # flags of shorter sides would cost more than they tell


def _first_column_axis(shape: tuple[int, ...]) -> int:
    """Returns the first axis of a leaf's columns: the last axis, or an earlier one if that gives too few columns."""
    axis = max(len(shape) - 1, 0)
    while axis > 1 and math.prod(shape[axis:]) < MIN_COLUMNS:
        axis -= 1
    return axis


def as_matrices(shape: tuple[int, ...]) -> tuple[int, int, int]:
    """Returns the (matrices, rows, columns) of a leaf viewed as a stack, with one matrix per layer or expert."""
    last = first = _first_column_axis(shape)
    while first > 0 and math.prod(shape[first:last]) < MIN_ROWS:
        first -= 1
    return math.prod(shape[:first]), math.prod(shape[first:last]), math.prod(shape[last:])


def num_flags(shape: tuple[int, ...]) -> int:
    """Returns a leaf's number of flags: one per row and column, or a single one for a vector."""
    matrices, rows, columns = as_matrices(shape)
    return matrices * (rows + columns) if rows > 1 else 1


def flags_of(x: jax.Array) -> jax.Array:
    """Returns one bool per row and column of `x`, which is set if it has a nonzero entry."""
    is_set = x.reshape(as_matrices(x.shape)) != 0
    if is_set.shape[1] <= 1:
        return is_set.any()[None]
    return jnp.concatenate([is_set.any(axis=2).reshape(-1), is_set.any(axis=1).reshape(-1)])


def mask_of(flags: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Returns a bool mask of the entries whose row and column are both flagged."""
    matrices, rows, columns = as_matrices(shape)
    if rows <= 1:
        return jnp.broadcast_to(flags[0], shape)
    of_rows, of_columns = jnp.split(flags, [matrices * rows])
    return (of_rows.reshape(matrices, rows, 1) & of_columns.reshape(matrices, 1, columns)).reshape(shape)


def num_words(shapes: Sequence[tuple[int, ...]], parts: int) -> int:
    """Returns the number of uint32 words in each of `parts` shards of the packed flags."""
    return -(-sum(map(num_flags, shapes)) // (32 * parts))


def to_words(flags: Sequence[jax.Array], parts: int) -> jax.Array:
    """Packs the flags of all leaves into uint32 of shape (parts, words)."""
    message = jnp.concatenate(flags)
    return pack(jnp.pad(message, (0, -message.size % (32 * parts))).reshape(parts, -1))


def masks(words: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """Unpacks the flags of all leaves, and returns `mask_of` each leaf."""
    # Materialized, or XLA would unpack a flag again for each entry of its row.
    flags = materialize(unpack(words.reshape(-1), 32 * words.size))
    sizes = [num_flags(shape) for shape in shapes]
    *by_leaf, _padding = split(flags, [*sizes, flags.size - sum(sizes)])
    return [mask_of(x, shape) for x, shape in zip(materialize_on_cpu(by_leaf), shapes, strict=True)]
