"""Selects the exact top-k of each row by magnitude, as a bit mask.

`select` is plain JAX and returns booleans; `select_rows` returns the packed mask, on a GPU by a kernel.
"""

from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels import _dispatch, _samples
from pallas_kernels._mosaic_bits import pack
from pallas_kernels._rows import BLOCK, Rows, no_kernel
from pallas_kernels.select.reference import select, select_words

__all__ = ["select", "select_rows"]

DTYPES = ("float32", "bfloat16", "float16")


def select_rows(
    x: jax.Array,
    k: int,
    *,
    k_last: int | None = None,
    block: int = BLOCK,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Returns the packed mask, uint32 (ceil(N / 32),), of the k largest |x| in each row of `block` consecutive entries.

    Ties go to the lower index, +0 and -0 tie, NaN is never taken. If a row has fewer than k numbers, all are taken.

    Args:
      x: float32, bfloat16 or float16 of any shape, N entries in R rows; the last row may be short.
      k: entries kept in each row, 0 <= k <= block.
      k_last: entries kept in the last row; min(k, its length) by default.
      block: B, a power of two.
      implementation: None, "xla", "pallas" or "triton", see `pallas_kernels`.
      interpret: run the named kernel on CPU, slowly; for tests.

    Raises:
      ValueError: `block` is not allowed (names the allowed ones), or k is out of range.
      TypeError: x is not a floating-point array.
      NotImplementedError: the named implementation is not for this call or this device.

    Example:
      >>> [int(w) for w in select_rows(jnp.array([0.0, -3.0, 1.0, 3.0]), 2)]
      [10]
    """
    x = jnp.asarray(x)
    if not jnp.issubdtype(x.dtype, jnp.floating):
        raise TypeError(f"x must be a floating-point array, got {x.dtype}.")
    rows = Rows(x.size, block, k, k_last)
    forms = _dispatch.bind_implementations(
        select_words, "select", _samples.select_rows, {"pack": pack}, rows=rows
    )
    unsupported = no_kernel(rows, x.dtype, allowed=DTYPES)
    choice: dict[str, Any] = {
        "implementation": implementation,
        "unsupported": unsupported,
        "interpret": interpret,
    }
    return _dispatch.run("select_rows", x.reshape(-1), **forms, **choice)
