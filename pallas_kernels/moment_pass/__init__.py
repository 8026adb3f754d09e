"""Computes the all-reduce payload and the next mask of one leaf before SCAPE's exchange.

Source: arXiv 2607.01678, Algorithm 1. h holds m_{t-1} on the last step's mask and the residual e off it.
"""

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from pallas_kernels import _dispatch, _samples
from pallas_kernels._mosaic_bits import pack
from pallas_kernels._rows import BLOCK, MAX_KERNEL_SIZE, Rows, check_entries, check_words, fits_at, no_kernel
from pallas_kernels.compact.mosaic import indices
from pallas_kernels.moment_pass import reference
from pallas_kernels.moment_pass.reference import semi_updated

__all__ = ["moment_pass", "select_moment", "semi_updated"]

GRADIENT_DTYPES = ("float32", "bfloat16")


def _unsupported_reason(rows: Rows, g: jax.Array) -> str | None:
    return no_kernel(rows, g.dtype, allowed=GRADIENT_DTYPES)


def _check_and_flatten(h: jax.Array, g: jax.Array, last: jax.Array, rows: Rows) -> tuple[jax.Array, ...]:
    check_entries("h", h, rows, ("float32",))
    check_entries("g", g, rows)
    check_words(last, rows)
    return h.reshape(-1), g.reshape(-1), last


def moment_pass(
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    words: jax.Array,
    k: int,
    *,
    b1: jax.Array | float,
    k_last: int | None = None,
    block: int = BLOCK,
    squares: bool = True,
    dtype: DTypeLike | None = jnp.float32,
    into: jax.Array | int | None = None,
    first: int | jax.Array = 0,
    implementation: str | None = None,
    interpret: bool = False,
) -> tuple[jax.Array, jax.Array | None]:
    r"""Gathers one leaf's payload g + e / (1-b1) on the mask, in index order, with row r from r * k on.

    With m_{t-1}, equal on all workers, this is (mt - b1 m_{t-1}) / (1-b1); its mean over workers is the gradient from
    which m_t and v_t are rebuilt. h stays as it is: only after the exchange is it known whether the step is taken.
    Read per entry: 4 bytes of g (2 in bfloat16), and of h the kept entries that hold a residual.

    Args:
      h: float32 of any shape, N entries in R rows of `block` consecutive ones; the last row may be short.
      g: float32 or bfloat16, N entries.
      last: uint32 (ceil(N / 32),), packed mask of the last step: where h holds m. Pad bits are ignored.
      words: uint32 (ceil(N / 32),), packed mask of this step.
      k: entries kept in each row. If more bits are set, the first k count; fewer are padded with zeros.
      b1: decay of the first moment, a number or float32 ().
      k_last: entries kept in the last row, min(k, its length) by default.
      block: B, a power of two.
      squares: also sum g^2 of each row, which shows whether an entry is not finite. Without it only the kept entries of
        g are read.
      dtype: of the payload, float32 or bfloat16.
      into: dtype (M,), a buffer for many leaves, into which the payload is written, in place if possible. Or M: a new
        buffer, undefined elsewhere.
      first: place in `into` of the payload's first entry.
      implementation: None, "xla", "pallas" or "triton", see `pallas_kernels`.
      interpret: run the named kernel on any device, slowly; for tests.

    Returns:
      `into` with the payload, or without it dtype ((R - 1) * k + k_last,); float32 (R,) sums of squares, or None.

    Raises:
      ValueError: `block` is not allowed (names the allowed ones), or shapes, dtypes or numbers do not fit.
      NotImplementedError: the named implementation is not for this call or this device.

    Example:
      >>> h, g = jnp.array([1.0, 2.0, 4.0]), jnp.ones(3)
      >>> last, words = jnp.array([0b001], jnp.uint32), jnp.array([0b101], jnp.uint32)
      >>> moment_pass(h, g, last, words, 2, b1=0.5)[0].tolist()
      [1.0, 9.0]

    References:
      SCAPE, arXiv 2607.01678, Algorithm 1.
    """
    h, g, last, words = (jnp.asarray(x) for x in (h, g, last, words))
    rows = Rows(h.size, block, k, k_last)
    rest = jnp.asarray(1 - b1, jnp.float32).reshape(1)
    arrays = (*_check_and_flatten(h, g, last, rows), words, rest)
    check_words(words, rows)
    if into is None or isinstance(into, int):
        size, is_usable = rows.kept if into is None else into, True
    else:
        size, is_usable = into.size, into.ndim == 1 and into.dtype == dtype
        arrays = (*arrays, into)
    if not is_usable or not fits_at(first, rows, size) or size > MAX_KERNEL_SIZE * 2 - 1:
        raise ValueError(
            f"into must be {jnp.dtype(dtype)} of at least first + {rows.kept} entries and fewer than 2^31, got {into} and "
            f"first = {first}."
        )
    options = dict(rows=rows, size=size, first=first, dtype=jnp.dtype(dtype), squares=squares)
    out = _dispatch.run(
        "moment_pass",
        *arrays,
        **_dispatch.bind_implementations(
            reference.payload, "moment_pass", _samples.moment_pass, {"indices": indices}, **options
        ),
        implementation=implementation,
        unsupported=_unsupported_reason(rows, g) or (None if rows.kept else "no entries are kept"),
        interpret=interpret,
    )
    return out[0], out[1] if squares else None


def select_moment(
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    k: jax.Array,
    *,
    b1: jax.Array | float,
    first_row: jax.Array | int,
    num_rows: int,
    block: int = BLOCK,
    finite: bool = False,
    implementation: str | None = None,
    interpret: bool = False,
) -> jax.Array:
    """Selects the next mask in a window of rows, as the k largest |mt| of each, where mt = b1 m_{t-1} + (1-b1) g + e.

    Ties go to the lower index, and NaN is never taken. Exactly k entries are taken if a row has as many numbers.
    Read once: h and g of the window. Nothing is communicated; the window holds the rows that this worker owns.

    Args:
      h, g, last, b1, block, implementation, interpret: as for `moment_pass`.
      k: int32 (num_rows,), entries kept in each row of the window, 0 <= k <= block.
      first_row: int32 () >= 0, may be traced: where the window starts. Rows behind the last one are empty.
      num_rows: rows of the window.
      finite: a gradient that is not finite, or is beyond 2^40, counts as zero.

    Returns:
      uint32 (num_rows * B / 32,).

    Raises:
      As `moment_pass`.

    Example:
      >>> h, g = jnp.array([1.0, 2.0, 4.0]), jnp.ones(3)
      >>> last, k = jnp.array([0b001], jnp.uint32), jnp.array([2], jnp.int32)
      >>> select_moment(h, g, last, k, b1=0.5, first_row=0, num_rows=1, block=32).tolist()
      [6]

    References:
      SCAPE, arXiv 2607.01678, Algorithm 1, refresh.
    """
    h, g, last, k = (jnp.asarray(x) for x in (h, g, last, k))
    rows = Rows(h.size, block)
    arrays = _check_and_flatten(h, g, last, rows)
    if k.shape != (num_rows,):
        raise ValueError(
            f"k must be int32 ({num_rows},), one for each row of the window, got {k.dtype} {k.shape}."
        )
    rates = jnp.stack([jnp.asarray(b1, jnp.float32), jnp.asarray(1 - b1, jnp.float32)])
    options = dict(rows=rows, num_rows=num_rows, finite=finite)
    return _dispatch.run(
        "select_moment",
        *arrays,
        rates,
        k.astype(jnp.int32),
        jnp.asarray(first_row, jnp.int32),
        **_dispatch.bind_implementations(
            reference.select, "moment_pass", _samples.select_moment, {"pack": pack}, **options
        ),
        implementation=implementation,
        unsupported=_unsupported_reason(rows, g) or (None if num_rows else "there are no rows"),
        interpret=interpret,
    )
