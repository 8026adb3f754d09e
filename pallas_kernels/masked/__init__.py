"""Selects the exact top-k of each row by a C kernel on CPUs, as a packed mask and as column indices."""

import functools
from pathlib import Path

import jax
import jax.numpy as jnp

from pallas_kernels._cpu_dispatch import run_on_own_device
from pallas_kernels._native import Library
from pallas_kernels._rows import Rows, no_kernel
from pallas_kernels.compact.reference import indices
from pallas_kernels.select.reference import select_words

LIBRARY = Library(Path(__file__).with_name("native.c"))


def top_k(x: jax.Array, k: int, *, block: int) -> tuple[jax.Array, jax.Array]:
    """Returns what `select.select_rows` and then `compact.index_rows` do, for float32 `x` of full rows."""
    rows, grid = Rows(x.size, block, k, k), x.astype(jnp.float32).reshape(-1, block)
    plain = functools.partial(_reference, rows=rows)
    if no_kernel(rows, allowed=()) or not LIBRARY.is_available():
        return plain(grid)
    results = (
        jax.ShapeDtypeStruct((rows.words,), jnp.uint32),
        jax.ShapeDtypeStruct((rows.count, k), jnp.uint16),
    )
    return run_on_own_device(LIBRARY.kernel("top_k", results), plain, grid)


def _reference(grid: jax.Array, *, rows: Rows) -> tuple[jax.Array, jax.Array]:
    words = select_words(grid.reshape(-1), rows=rows)
    return words, indices(words, rows=rows).reshape(rows.count, rows.k)
