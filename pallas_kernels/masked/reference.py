"""Implements SCAPE's CPU passes in plain JAX (arXiv 2607.01678, Algorithm 1).

h, g and theta have `rows.size` entries in any shape. `words` is the packed mask of this step, and `last` that of the step
before: h holds m_{t-1} on it and the residual e off it. Scalars come as one float32 vector, truth values as 0 or 1.
"""

import jax.numpy as jnp
from jax import Array

from pallas_kernels._rows import Rows
from pallas_kernels.bits import unpack
from pallas_kernels.compact import reference as compact
from pallas_kernels.moment_pass.reference import LARGEST, semi_updated
from pallas_kernels.select.reference import select_words

to_columns, from_columns = compact.indices, compact.mask


def take(
    h: Array, g: Array, last: Array, words: Array, numbers: Array, *, rows: Rows
) -> tuple[Array, Array, Array]:
    """Returns m_{t-1} and g + e / (1-b1) on the mask, and each row's sum of g^2, or 0 unless `checks`."""
    (rest, checks), h, g, had_m = numbers, h.reshape(-1), g.reshape(-1), unpack(last, rows.size)
    m, sent = (
        compact.compact(x, words, rows=rows)
        for x in (jnp.where(had_m, h, 0), g + jnp.where(had_m, 0, h) / rest)
    )
    squares = jnp.pad(g * g, (0, rows.block - rows.last)).reshape(rows.count, -1).sum(1)
    return m, sent, jnp.where(checks, squares, 0)


def take_bytes(x: Array, words: Array, *, rows: Rows) -> Array:
    """Gathers the entries of a uint8 array on the mask."""
    return compact.compact(x.reshape(-1), words, rows=rows)


def select(
    h: Array, g: Array, last: Array, numbers: Array, k: Array, first_row: Array, *, rows: Rows
) -> Array:
    """Returns the packed mask of the k[i] largest |mt| in row first_row + i."""
    return select_words(_semi_updated_moment(h, g, last, *numbers), k, first_row, rows=rows)


def put(h: Array, g: Array, last: Array, words: Array, m: Array, numbers: Array, *, rows: Rows) -> Array:
    """Returns the new h, with m on the mask and mt off it, or the old one unless `ok`."""
    *rule, ok = numbers
    return jnp.where(
        ok, compact.scatter(_semi_updated_moment(h, g, last, *rule), m, words, rows=rows).reshape(h.shape), h
    )


def move(theta: Array, words: Array, u: Array, numbers: Array, *, rows: Rows) -> Array:
    """Returns theta - eta (u + lam theta) for u on the mask, or theta unless `ok`."""
    eta, lam, ok = numbers
    return jnp.where(ok, theta - eta * lam * theta - eta * _densify(u, words, rows, theta), theta)


def change(theta: Array, words: Array, u: Array, numbers: Array, *, rows: Rows) -> Array:
    """Returns the update that `move` adds, or -0.0 unless `ok`, which leaves every parameter bitwise unchanged."""
    eta, lam, ok = numbers
    return jnp.where(ok, -eta * (lam * theta + _densify(u, words, rows, theta)), -0.0)


def replace(x: Array, words: Array, new: Array, numbers: Array, *, rows: Rows) -> Array:
    """Returns `x` with `new` on the mask, or unchanged unless `ok`."""
    _, ok = numbers
    return jnp.where(ok, compact.scatter(x.reshape(-1), new, words, rows=rows).reshape(x.shape), x)


def _semi_updated_moment(h: Array, g: Array, last: Array, b1: Array, rest: Array, finite: Array) -> Array:
    g = jnp.where((jnp.abs(g) < LARGEST) | (finite == 0), g, 0)
    return semi_updated(h.reshape(-1), g.reshape(-1), unpack(last, h.size), b1, rest)


def _densify(kept: Array, words: Array, rows: Rows, like: Array) -> Array:
    return compact.scatter(jnp.zeros_like(like).reshape(-1), kept, words, rows=rows).reshape(like.shape)
