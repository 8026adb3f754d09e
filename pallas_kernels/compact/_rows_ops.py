"""Converts between a packed mask and the column indices of its set bits, on the rows of a flat leaf."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels import _dispatch, _samples
from pallas_kernels._rows import BLOCK, Rows, check_words, no_kernel
from pallas_kernels.compact import mosaic, reference


def _dispatch_rows(
    op: str, name: str, x: jax.Array, rows: Rows, allowed: tuple[str, ...], **choice: Any
) -> jax.Array:
    """Runs the function `name` of the reference or of a kernel on `x`, whose dtype a kernel takes if it is `allowed`."""
    return _dispatch.run(
        op,
        x,
        reference=functools.partial(getattr(reference, name), rows=rows),
        kernels={"pallas": functools.partial(getattr(mosaic, name), rows=rows)},
        sample=functools.partial(_samples.compaction, name, rows=rows),
        unsupported=no_kernel(rows, x.dtype, allowed=allowed)
        or (None if rows.kept else "no entries are kept"),
        **choice,
    )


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
      k: entries kept in each row.
      block: B, a power of two.
      implementation: None, "xla" or "pallas", see `pallas_kernels`.
      interpret: run the kernel on any device, slowly; for tests.

    Returns:
      uint16 (R, k); if a row has fewer set bits, the rest is 65535, which is no column.

    Raises:
      ValueError: `block` is not allowed (names the allowed ones), or shapes or numbers do not fit.
      NotImplementedError: the named implementation is not for this call or this device.

    Example:
      >>> index_rows(jnp.array([0b101], jnp.uint32), 3, 3).tolist()
      [[0, 2, 65535]]
    """
    words = jnp.asarray(words)
    rows = Rows(size, block, k, k)
    check_words(words, rows)
    choice = {"implementation": implementation, "interpret": interpret}
    return _dispatch_rows("index_rows", "indices", words, rows, ("uint32",), **choice).reshape(rows.count, k)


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
      block, implementation, interpret: as for `index_rows`.

    Returns:
      uint32 (ceil(size / 32),), pad bits zero.

    Raises:
      As `index_rows`.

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
    choice = {"implementation": implementation, "interpret": interpret}
    return _dispatch_rows("mask_rows", "mask", columns.reshape(-1), rows, ("uint16", "int32"), **choice)
