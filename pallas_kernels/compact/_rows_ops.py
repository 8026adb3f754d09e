"""Converts between a packed mask, its kept values and their column indices, on the rows of a flat leaf."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels import _dispatch, _samples
from pallas_kernels._rows import BLOCK, Rows, check_words, no_kernel
from pallas_kernels.compact import mosaic, pallas, reference

DTYPES = ("float32", "bfloat16", "float16", "int32", "uint32", "uint8")


def _unsupported_reason(rows: Rows, *dtypes: jnp.dtype, allowed: tuple[str, ...] = DTYPES) -> str | None:
    return no_kernel(rows, *dtypes, allowed=allowed) or (None if rows.kept else "no entries are kept")


def _bind_implementations(name: str, rows: Rows) -> dict[str, Any]:
    plain, kernel, newer = (
        functools.partial(getattr(x, name), rows=rows) for x in (reference, pallas, mosaic)
    )
    sample = functools.partial(_samples.compaction, name, rows=rows)
    return {"reference": plain, "kernels": {"pallas": kernel}, "mosaic": newer, "sample": sample}


def compact_rows(
    x: jax.Array,
    words: jax.Array,
    k: int,
    *,
    k_last: int | None = None,
    block: int = BLOCK,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Gathers the entries of `x` that a packed mask keeps, in index order, with those of row r from r * k on.

    Args:
      x: any shape, N entries in R rows of `block` consecutive ones; the last row may be short.
      words: uint32 (ceil(N / 32),), the packed mask; pad bits are ignored.
      k: entries kept in each row. If more bits are set, the first k count; fewer are padded with zeros.
      k_last: entries kept in the last row, min(k, its length) by default.
      block: B, a power of two.
      implementation: None, "xla" or "pallas", see `pallas_kernels`.
      interpret: run the kernel on any device, slowly; for tests.

    Returns:
      x.dtype ((R - 1) * k + k_last,): (R, k) without the places that the last row does not use.

    Raises:
      ValueError: `block` is not allowed (names the allowed ones), or shapes or numbers do not fit.
      NotImplementedError: the named implementation is not for this call or this device.

    Example:
      >>> compact_rows(jnp.array([5.0, 6.0, 7.0]), jnp.array([0b101], jnp.uint32), 2).tolist()
      [5.0, 7.0]
    """
    x, words = jnp.asarray(x), jnp.asarray(words)
    rows = Rows(x.size, block, k, k_last)
    check_words(words, rows)
    return _dispatch.run(
        "compact_rows",
        x.reshape(-1),
        words,
        **_bind_implementations("compact", rows),
        implementation=implementation,
        unsupported=_unsupported_reason(rows, x.dtype),
        interpret=interpret,
    )


def scatter_rows(
    buffer: jax.Array,
    values: jax.Array,
    words: jax.Array,
    k: int,
    *,
    k_last: int | None = None,
    block: int = BLOCK,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Scatters `values` into the entries of `buffer` that the mask keeps, which inverts `compact_rows`.

    The kernel writes in place where the buffer is donated or not used afterwards, and touches kept entries only.

    Args:
      buffer: any shape, N entries.
      values: buffer.dtype ((R - 1) * k + k_last,), as `compact_rows` gives them.
      words, k, k_last, block, implementation, interpret: as for `compact_rows`.

    Returns:
      An array like `buffer`. If more than k bits are set in a row, the first k are replaced.

    Raises:
      As `compact_rows`.

    Example:
      >>> scatter_rows(jnp.zeros(3), jnp.array([5.0, 7.0]), jnp.array([0b101], jnp.uint32), 2).tolist()
      [5.0, 0.0, 7.0]
    """
    buffer, values, words = jnp.asarray(buffer), jnp.asarray(values), jnp.asarray(words)
    rows = Rows(buffer.size, block, k, k_last)
    check_words(words, rows)
    if values.shape != (rows.kept,) or values.dtype != buffer.dtype:
        raise ValueError(
            f"values must be {buffer.dtype} ({rows.kept},), one for each kept entry, got {values.dtype} {values.shape}."
        )
    # Mosaic writes in place through a reference, which it refuses where check_vma tells that it varies.
    varies = any(jax.typeof(x).manual_axis_type.varying for x in (buffer, values, words))
    out = _dispatch.run(
        "scatter_rows",
        buffer.reshape(-1),
        values,
        words,
        **_bind_implementations("scatter", rows) | ({"mosaic": None} if varies else {}),
        implementation=implementation,
        unsupported=_unsupported_reason(rows, buffer.dtype),
        interpret=interpret,
    )
    return out.reshape(buffer.shape)


def index_rows(
    words: jax.Array,
    size: int,
    k: int,
    *,
    block: int = BLOCK,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Returns the uint16 column indices of the first k set bits of each row, in ascending order.

    Args:
      words: uint32 (ceil(size / 32),), the packed mask; pad bits are ignored.
      size: entries of the mask, in R rows of `block`.
      k, block, implementation, interpret: as for `compact_rows`.

    Returns:
      uint16 (R, k); if a row has fewer set bits, the rest is 65535, which is no column.

    Raises:
      As `compact_rows`.

    Example:
      >>> index_rows(jnp.array([0b101], jnp.uint32), 3, 3).tolist()
      [[0, 2, 65535]]
    """
    words = jnp.asarray(words)
    rows = Rows(size, block, k, k)
    check_words(words, rows)
    out = _dispatch.run(
        "index_rows",
        words,
        **_bind_implementations("indices", rows),
        implementation=implementation,
        unsupported=_unsupported_reason(rows),
        interpret=interpret,
    )
    return out.reshape(rows.count, k)


def mask_rows(
    columns: jax.Array,
    size: int,
    *,
    block: int = BLOCK,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Builds the packed mask in which the given columns of each row are set, which inverts `index_rows`.

    Args:
      columns: uint16 or int32 (R, k), in each row ascending and distinct; those not below the row's length are ignored.
      size: entries of the mask, in R rows of `block`.
      block, implementation, interpret: as for `compact_rows`.

    Returns:
      uint32 (ceil(size / 32),), pad bits zero.

    Raises:
      As `compact_rows`.

    Example:
      >>> mask_rows(jnp.array([[0, 2, 65535]], jnp.uint16), 3).tolist()
      [5]
    """
    columns = jnp.asarray(columns)
    rows = Rows(size, block)
    if columns.ndim != 2 or columns.shape[0] != rows.count or not jnp.issubdtype(columns.dtype, jnp.integer):
        raise ValueError(
            f"columns must be integers ({rows.count}, k), one list for each row of {size} entries, "
            f"got {columns.dtype} {columns.shape}."
        )
    rows = Rows(size, block, columns.shape[1], columns.shape[1])
    return _dispatch.run(
        "mask_rows",
        columns.reshape(-1),
        **_bind_implementations("mask", rows),
        implementation=implementation,
        unsupported=_unsupported_reason(rows, columns.dtype, allowed=("uint16", "int32")),
        interpret=interpret,
    )
