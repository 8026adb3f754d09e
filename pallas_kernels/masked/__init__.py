"""SCAPE's passes over a leaf and its masks, by the kernels of native.c on CPUs; `reference` describes them.

Unlike the GPU kernels they leave AdamS on the kept entries to XLA, and keep a worker's own buffer apart from the parameters.
So they serve every rule, and workers that share a device move the parameters once.
"""

import functools
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array
from jax import ShapeDtypeStruct as Like

from _scape_common.mesh.shared_map import is_shared
from pallas_kernels._either import run_on_own_device
from pallas_kernels._native import Library, numbers
from pallas_kernels._rows import Rows, no_kernel
from pallas_kernels.masked import reference

LIBRARY = Library(Path(__file__).with_name("native.c"))


def take(
    h: Array, g: Array, last: Array, words: Array, rows: Rows, *, b1: Any, checks: bool
) -> tuple[Array, Array, Array]:
    """`reference.take`; the kernel reads all of g only if it `checks`."""
    results = tuple(Like((size,), jnp.float32) for size in (rows.kept, rows.kept, rows.count))
    return _run("take", results, rows, *_leaf(h, g, last, rows), _mask(words, rows), numbers(1 - b1, checks))


def take_bytes(x: Array, words: Array, rows: Rows) -> Array:
    """`reference.take_bytes`."""
    result = Like((rows.kept,), jnp.uint8)
    return _run("take_bytes", result, rows, _checked(x, rows.size, jnp.uint8), _mask(words, rows))


def select(
    h: Array, g: Array, last: Array, k: Array, first_row: Any, rows: Rows, *, b1: Any, finite: bool
) -> Array:
    """`reference.select`."""
    result = Like((len(k) * rows.row_words,), jnp.uint32)
    window = _checked(k, len(k), jnp.int32), _checked(first_row, 1, jnp.int32)
    return _run(
        "select", result, rows, *_leaf(h, g, last, rows), numbers(b1, 1 - b1, finite), *window, count=len(k)
    )


def put(
    h: Array, g: Array, last: Array, words: Array, m: Array, rows: Rows, *, b1: Any, finite: bool, ok: Any
) -> Array:
    """`reference.put`, in place: 12 bytes an entry."""
    args = (
        *_leaf(h, g, last, rows),
        _mask(words, rows),
        _checked(m, rows.kept),
        numbers(b1, 1 - b1, finite, ok),
    )
    return _run("put", args[0], rows, *args).reshape(h.shape)


def move(
    theta: Array, words: Array, u: Array, rows: Rows, *, eta: Any, lam: Any, ok: Any, change: bool = False
) -> Array:
    """`reference.move`, in place, or `reference.change`; float32. 8 bytes an entry."""
    args = _checked(theta, rows.size), _mask(words, rows), _checked(u, rows.kept), numbers(eta, lam, ok)
    return _run("change" if change else "move", args[0], rows, *args)


def replace(x: Array, words: Array, new: Array, rows: Rows, *, ok: Any) -> Array:
    """`reference.replace`, in place, for a type of two or four bytes."""
    args = _checked(x, rows.size, x.dtype), _mask(words, rows), _checked(new, rows.kept, x.dtype)
    return _run("replace", args[0], rows, *args, numbers(x.dtype.itemsize, ok))


def select_rows(x: Array, k: int | Array, *, block: int) -> Array:
    """`select.select_rows` for whole rows of float32, also with a k for each: at b1 = 1 a gradient changes no moment."""
    rows = Rows(x.size, block, k, k) if isinstance(k, int) else Rows(x.size, block)
    return select(
        x, x, jnp.zeros(rows.words, jnp.uint32), jnp.full(rows.count, k), 0, rows, b1=1.0, finite=True
    )


def index_rows(words: Array, size: int, k: int, *, block: int) -> Array:
    """`compact.index_rows`."""
    rows = Rows(size, block, k, k)
    return _run("to_columns", Like((rows.kept,), jnp.uint16), rows, _mask(words, rows)).reshape(-1, k)


def mask_rows(columns: Array, size: int, *, block: int) -> Array:
    """`compact.mask_rows`, for uint16."""
    rows = Rows(size, block, columns.shape[1], columns.shape[1])
    return _run(
        "from_columns", Like((rows.words,), jnp.uint32), rows, _checked(columns, rows.kept, jnp.uint16)
    )


def _checked(x: Any, size: int, dtype: Any = jnp.float32) -> Array:
    if jnp.size(x) != size:
        raise ValueError(f"an array must have {size} entries for these rows, got shape {jnp.shape(x)}.")
    return jnp.asarray(x, dtype)


def _mask(words: Array, rows: Rows) -> Array:
    return _checked(words, rows.words, jnp.uint32)


def _leaf(h: Array, g: Array, last: Array, rows: Rows) -> tuple[Array, Array, Array]:
    # XLA copies a buffer that reaches a kernel through a reshape; this one cancels that of `shared_map`.
    h = h.reshape(g.shape) if is_shared() else h
    return _checked(h, rows.size), _checked(g, rows.size), _mask(last, rows)


def _run(name: str, results: Any, rows: Rows, *args: Array, count: int | None = None) -> Any:
    plain = functools.partial(getattr(reference, name), rows=rows)
    if no_kernel(rows, allowed=()) or not LIBRARY.is_available():
        return plain(*args)
    count = rows.count if count is None else count
    sizes = np.array([rows.size, rows.block, rows.k, rows.keeps_last, rows.kept, count], np.int32)
    kernel = LIBRARY.kernel(name, results, {0: 0} if name in ("put", "move", "replace") else None)
    return run_on_own_device(lambda *args: kernel(*args, sizes), plain, *args)
