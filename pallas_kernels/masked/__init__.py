"""Implements SCAPE's passes over a leaf and its masks by C kernels on CPUs. `reference` has their equations.

Unlike the GPU kernels they leave AdamS on the kept entries to XLA, and keep a worker's local buffer apart from the
parameters. So they serve every rule, and workers that share a device move the parameters once. A pass that is given
`g_scale` works on that multiple of the gradient.
"""

import functools
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array
from jax import ShapeDtypeStruct as Like
from jax.typing import DTypeLike

from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Scalar
from pallas_kernels._cpu_dispatch import run_on_own_device
from pallas_kernels._native import Library, numbers
from pallas_kernels._rows import Rows, no_kernel
from pallas_kernels.masked import reference

LIBRARY = Library(Path(__file__).with_name("native.c"))


def take(
    h: Array,
    g: Array,
    last: Array,
    words: Array,
    rows: Rows,
    *,
    b1: Scalar,
    checks: bool,
    g_scale: Any = None,
) -> tuple[Array, Array, Array]:
    """Gathers m_{t-1} and the error-corrected gradient on the mask. It reads all of g only if it `checks`."""
    results = tuple(Like((size,), jnp.float32) for size in (rows.kept, rows.kept, rows.count))
    args = *_prepare_leaf(h, g, last, rows), _check_mask(words, rows)
    scalars = numbers(_weight_of_gradient(b1, g_scale), checks)
    m, sent, squares = _run_kernel_or_reference("take", results, rows, *args, scalars)
    return m, sent if g_scale is None else g_scale * sent, squares  # c g + e / r = c (g + e / (c r))


def take_bytes(x: Array, words: Array, rows: Rows) -> Array:
    """Gathers the entries of a uint8 array on the mask."""
    result = Like((rows.kept,), jnp.uint8)
    return _run_kernel_or_reference(
        "take_bytes", result, rows, _check_and_cast(x, rows.size, jnp.uint8), _check_mask(words, rows)
    )


def select(
    h: Array,
    g: Array,
    last: Array,
    k: Array,
    first_row: Scalar,
    rows: Rows,
    *,
    b1: Scalar,
    finite: bool,
    g_scale: Any = None,
) -> Array:
    """Selects the k[i] largest |mt| in row first_row + i, and returns the packed mask."""
    result = Like((len(k) * rows.row_words,), jnp.uint32)
    window = _check_and_cast(k, len(k), jnp.int32), _check_and_cast(first_row, 1, jnp.int32)
    leaf, scalars = _prepare_leaf(h, g, last, rows), numbers(b1, _weight_of_gradient(b1, g_scale), finite)
    return _run_kernel_or_reference("select", result, rows, *leaf, scalars, *window, count=len(k))


def put(
    h: Array,
    g: Array,
    last: Array,
    words: Array,
    m: Array,
    rows: Rows,
    *,
    b1: Scalar,
    finite: bool,
    ok: Scalar,
    g_scale: Any = None,
) -> Array:
    """Writes m on the mask and mt off it into `h`, in place, moving 12 bytes per entry."""
    args = (
        *_prepare_leaf(h, g, last, rows),
        _check_mask(words, rows),
        _check_and_cast(m, rows.kept),
        numbers(b1, _weight_of_gradient(b1, g_scale), finite, ok),
    )
    return _run_kernel_or_reference("put", args[0], rows, *args).reshape(h.shape)


def move(
    theta: Array,
    words: Array,
    u: Array,
    rows: Rows,
    *,
    eta: Scalar,
    lam: Scalar,
    ok: Scalar,
    change: bool = False,
) -> Array:
    """Applies the sparse update and weight decay to float32 parameters in place, or with `change` returns the update."""
    args = (
        _check_and_cast(theta, rows.size),
        _check_mask(words, rows),
        _check_and_cast(u, rows.kept),
        numbers(eta, lam, ok),
    )
    return _run_kernel_or_reference("change" if change else "move", args[0], rows, *args)


def replace(x: Array, words: Array, new: Array, rows: Rows, *, ok: Scalar) -> Array:
    """Writes `new` on the mask of `x`, in place, for a dtype of two or four bytes."""
    args = (
        _check_and_cast(x, rows.size, x.dtype),
        _check_mask(words, rows),
        _check_and_cast(new, rows.kept, x.dtype),
    )
    return _run_kernel_or_reference("replace", args[0], rows, *args, numbers(x.dtype.itemsize, ok))


def select_rows(x: Array, k: int | Array, *, block: int) -> Array:
    """Returns the packed top-k mask of full float32 rows, by `select` with b1 = 1, which ignores the gradient."""
    rows = Rows(x.size, block, k, k) if isinstance(k, int) else Rows(x.size, block)
    return select(
        x, x, jnp.zeros(rows.words, jnp.uint32), jnp.full(rows.count, k), 0, rows, b1=1.0, finite=True
    )


def index_rows(words: Array, size: int, k: int, *, block: int) -> Array:
    """Converts a packed mask to uint16 column indices (R, k)."""
    rows = Rows(size, block, k, k)
    return _run_kernel_or_reference(
        "to_columns", Like((rows.kept,), jnp.uint16), rows, _check_mask(words, rows)
    ).reshape(-1, k)


def mask_rows(columns: Array, size: int, *, block: int) -> Array:
    """Converts uint16 column indices (R, k) to a packed mask."""
    rows = Rows(size, block, columns.shape[1], columns.shape[1])
    return _run_kernel_or_reference(
        "from_columns", Like((rows.words,), jnp.uint32), rows, _check_and_cast(columns, rows.kept, jnp.uint16)
    )


def _weight_of_gradient(b1: Scalar, g_scale: Any) -> Any:
    return 1 - b1 if g_scale is None else g_scale * (1 - b1)


def _check_and_cast(x: Any, size: int, dtype: DTypeLike = jnp.float32) -> Array:
    if jnp.size(x) != size:
        raise ValueError(f"an array must have {size} entries for these rows, got shape {jnp.shape(x)}.")
    return jnp.asarray(x, dtype)


def _check_mask(words: Array, rows: Rows) -> Array:
    return _check_and_cast(words, rows.words, jnp.uint32)


def _prepare_leaf(h: Array, g: Array, last: Array, rows: Rows) -> tuple[Array, Array, Array]:
    # XLA copies a buffer that reaches a kernel through a reshape; this one cancels that of `shared_map`.
    h = h.reshape(g.shape) if is_shared() else h
    return _check_and_cast(h, rows.size), _check_and_cast(g, rows.size), _check_mask(last, rows)


def _run_kernel_or_reference(
    name: str, results: Any, rows: Rows, *args: Array, count: int | None = None
) -> Any:
    """Calls the C kernel `name` on `count` rows (by default all), or its reference where the kernel cannot run."""
    plain = functools.partial(getattr(reference, name), rows=rows)
    if no_kernel(rows, allowed=()) or not LIBRARY.is_available():
        return plain(*args)
    count = rows.count if count is None else count
    sizes = np.array([rows.size, rows.block, rows.k, rows.keeps_last, rows.kept, count], np.int32)
    kernel = LIBRARY.kernel(name, results, {0: 0} if name in ("put", "move", "replace") else None)
    return run_on_own_device(lambda *args: kernel(*args, sizes), plain, *args)
