"""Computes SCAPE's payload and next mask in plain JAX (arXiv 2607.01678, Algorithm 1, mt and refresh).

One buffer h holds m_{t-1} on the last mask and the residual e off it, because the two never overlap.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.codecs.bits import pack, unpack
from _scape_common.typing import Scalar
from pallas_kernels._rows import Rows
from pallas_kernels.compact import reference as compact
from pallas_kernels.select.reference import select_words

# A residual made of larger gradients would overflow the norm of what is sent, and so stop every step that sends it.
LARGEST = 2.0**40


def semi_updated(
    h: jax.Array, g: jax.Array, had_m: jax.Array, b1: Scalar, rest: Any, finite: bool = False
) -> jax.Array:
    """Computes mt = b1 m_{t-1} + (1-b1) g + e, where `h` holds m_{t-1} on `had_m` and e off it. `rest` is 1 - b1.

    finite: a gradient that is not finite, or is beyond LARGEST, counts as zero.
    """
    if finite:
        g = jnp.where(jnp.abs(g) < LARGEST, g, 0.0)
    return jnp.where(had_m, b1 * h, h) + rest * g


def payload(
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    words: jax.Array,
    rest: jax.Array,
    *buffer: jax.Array,
    rows: Rows,
    size: int,
    first: int | jax.Array,
    dtype: jnp.dtype,
    squares: bool,
    indices: Callable[..., jax.Array] = compact.indices,
) -> tuple[jax.Array, ...]:
    """Gathers g + e / (1-b1) on the kept entries, and sums g^2 in each row.

    Args:
      h: float32 (size,).
      g: float32 or bfloat16 (size,).
      last: uint32 (words,), where h holds m.
      words: uint32 (words,), the entries to take.
      rest: float32 (1,), 1 - b1.
      *buffer: dtype (size,), at most one: the payload is written into it.
      rows: how the leaf is cut and what is kept.
      size: entries of the buffer that is written, at least first + rows.kept.
      first: place in it of the first entry. Kernels take it as an operand, so that leaves of one shape share one.
      dtype: of the payload.
      squares: return the sums of squares too.
      indices: converts the mask to column indices.

    Returns:
      (the buffer, undefined where nothing was written; float32 (R,) if `squares`).
    """
    g32 = g.astype(jnp.float32)
    taken = g32 + jnp.where(unpack(last, rows.size), 0.0, h) / rest[0]
    kept = compact.gather(taken, indices(words, rows=rows), rows=rows).astype(dtype)
    target = buffer[0] if buffer else jnp.zeros((size,), dtype)
    out = kept if size == rows.kept else lax.dynamic_update_slice(target, kept, (first,))
    if not squares:
        return (out,)
    padding = rows.count * rows.block - rows.size
    grid = jnp.pad(g32, (0, padding)).reshape(rows.count, rows.block)
    return out, jnp.sum(jnp.square(grid), axis=1)


def select(
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    rates: jax.Array,
    k: jax.Array,
    first_row: jax.Array,
    *,
    rows: Rows,
    num_rows: int,
    finite: bool,
    pack: Callable[..., jax.Array] = pack,
) -> jax.Array:
    """Returns the packed mask of the k largest |mt| of each row in a window.

    Args:
      h: float32 (size,).
      g: float32 or bfloat16 (size,).
      last: uint32 (words,), where h holds m.
      rates: float32 (2,), b1 and 1 - b1.
      k: int32 (num_rows,).
      first_row: int32 ().
      rows: how the leaf is cut.
      num_rows: rows of the window; those behind the last row are empty.
      finite: a gradient that is not finite, or is beyond LARGEST, counts as zero.
      pack: packs the mask.

    Returns:
      uint32 (num_rows * B / 32,).
    """
    score = semi_updated(h, g.astype(jnp.float32), unpack(last, rows.size), rates[0], rates[1], finite)
    return select_words(score, k, first_row, rows=rows, pack=pack)
