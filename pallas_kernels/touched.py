"""Flags for the rows and columns of the parameters that have a gradient at all, so that all workers leave the others alone.

A message of a few bits an entry cannot express "nothing": where a gradient is zero, the decoded value is noise. So
workers also send which rows and columns of a leaf have an entry that is not zero. Those of unused words, frozen parts and
idle experts have none.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels.bits import pack, unpack
from pallas_kernels.compact import materialize

MIN_COLUMNS = MIN_ROWS = 32  # flags of shorter sides would cost more than they tell


def _first_column_axis(shape: tuple[int, ...]) -> int:
    """The last axis is the columns of a leaf, with those before it while it is short."""
    axis = max(len(shape) - 1, 0)
    while axis > 1 and math.prod(shape[axis:]) < MIN_COLUMNS:
        axis -= 1
    return axis


def as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    """(rows, columns) of a leaf that is read as one matrix."""
    axis = _first_column_axis(shape)
    return math.prod(shape[:axis]), math.prod(shape[axis:])


def as_matrices(shape: tuple[int, ...]) -> tuple[int, int, int]:
    """(matrices, rows, columns) of a leaf that is read as a stack, with a matrix for each layer or expert."""
    last = first = _first_column_axis(shape)
    while first > 0 and math.prod(shape[first:last]) < MIN_ROWS:
        first -= 1
    return math.prod(shape[:first]), math.prod(shape[first:last]), math.prod(shape[last:])


def num_flags(shape: tuple[int, ...]) -> int:
    """Number of flags: one for each row and column. A vector has a single one, since its columns are its entries."""
    matrices, rows, columns = as_matrices(shape)
    return matrices * (rows + columns) if rows > 1 else 1


def flags_of(x: jax.Array) -> jax.Array:
    """bool (n,): a flag is set if an entry of its row or column is not zero."""
    is_set = x.reshape(as_matrices(x.shape)) != 0
    if is_set.shape[1] <= 1:
        return is_set.any()[None]
    return jnp.concatenate([is_set.any(axis=2).reshape(-1), is_set.any(axis=1).reshape(-1)])


def mask_of(flags: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """bool (*shape): whether the flags of an entry's row and column are both set."""
    matrices, rows, columns = as_matrices(shape)
    if rows <= 1:
        return jnp.broadcast_to(flags[0], shape)
    of_rows, of_columns = jnp.split(flags, [matrices * rows])
    return (of_rows.reshape(matrices, rows, 1) & of_columns.reshape(matrices, 1, columns)).reshape(shape)


# A message of all leaves, in equal parts for the workers that put it together. ----------------------------------------


def num_words(shapes: Sequence[tuple[int, ...]], parts: int) -> int:
    """uint32 words in each part of the message."""
    return -(-sum(map(num_flags, shapes)) // (32 * parts))


def to_words(flags: Sequence[jax.Array], parts: int) -> jax.Array:
    """The flags of all leaves -> uint32 (parts, words)."""
    message = jnp.concatenate(flags)
    return pack(jnp.pad(message, (0, -message.size % (32 * parts))).reshape(parts, -1))


def masks(words: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """The message of all leaves -> `mask_of` each leaf."""
    # Stored, or XLA would unpack a flag again for each entry of its row.
    flags = materialize(unpack(words.reshape(-1), 32 * words.size))
    ends = np.cumsum([num_flags(shape) for shape in shapes])
    return [mask_of(x, shape) for x, shape in zip(jnp.split(flags, ends)[:-1], shapes, strict=True)]
