"""Updates one leaf's moment, residual, parameters and mask in a single pass after SCAPE's exchange.

Source: arXiv 2607.01678, Algorithm 1, from ghat on. h holds m_{t-1} on the last step's mask and the residual e off it.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from _scape_common.adams import BIAS_CORRECTIONS
from pallas_kernels import _dispatch, _samples
from pallas_kernels._mosaic_bits import pack
from pallas_kernels._rows import BLOCK, Rows, check_entries, check_words, fits_at, no_kernel
from pallas_kernels.apply_pass import reference
from pallas_kernels.apply_pass.reference import Scalars
from pallas_kernels.compact.mosaic import word_starts

__all__ = ["Applied", "Scalars", "apply_pass"]

DTYPES = ("float32", "bfloat16")


class Applied(NamedTuple):
    """Holds a leaf's new parameters or update, h, and packed mask (the next one with `next_k`)."""

    out: jax.Array
    h: jax.Array
    last: jax.Array


def apply_pass(
    theta: jax.Array | None,
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    words: jax.Array,
    total: jax.Array,
    k: int,
    scalars: Scalars,
    *,
    k_last: int | None = None,
    block: int = BLOCK,
    first: int | jax.Array = 0,
    bias_correction: str = "both",
    clip_all: bool = True,
    finite: bool = False,
    update_dtype: DTypeLike | None = None,
    after: tuple[jax.Array, ...] = (),
    next_k: jax.Array | tuple[int, int] | None = None,
    implementation: str | None = None,
    interpret: bool = False,
) -> Applied:
    r"""Applies the second half of a SCAPE step to one leaf, given the all-reduced payload of `moment_pass`.

    .. math::
      \hat g = \mathrm{clip} \cdot \mathrm{scale} \cdot \mathrm{total}, \quad
      h \leftarrow m_t = b_1 m_{t-1} + (1-b_1) \hat g, \quad
      \theta \leftarrow \theta - \eta (u_t + \lambda \theta)

    on the mask; off it :math:`h \leftarrow b_1 m_{t-1} + (1-b_1) g + e`, and of :math:`\theta` only the decay.
    Moved per entry: 20 bytes in float32 (g, h and theta read, h and theta written), 3 bits of masks, and the kept
    entries of `total`. The kernel writes in place where theta, h and last are donated or not used afterwards.

    Args:
      theta: parameters, float32 or bfloat16 of any shape, N entries in R rows of `block`; None for an update without decay.
      h: float32, N entries.
      g: float32 or bfloat16, N entries, this worker's gradient.
      last: uint32 (ceil(N / 32),), packed mask of the last step: where h holds m. Pad bits are ignored.
      words: uint32 (ceil(N / 32),), packed mask of this step.
      total: float32 or bfloat16 (M,), sums over workers; this leaf's `kept` ones start at `first`.
      k: entries kept in each row.
      scalars: the scalars of the step, see `Scalars`.
      k_last: entries kept in the last row, min(k, its length) by default.
      block: B, a power of two.
      first: see `total`.
      bias_correction: "both", "none" or "momentum", see `adams`.
      clip_all: False clips only what enters v, as the paper's listing does.
      finite: off the mask, an entry of g that is not finite, or is beyond 2^40, counts as zero.
      update_dtype: write -eta (u + lam theta) in this dtype instead of the parameters; -0.0 if the step is skipped.
      after: arrays to be computed before, because they still read what is overwritten here.
      next_k: int32 (2,), entries of a full row and of the last. With it the mask that is returned is the next step's, as
        `select_moment` makes it for all rows, and h and g need not be read again. A skipped step then returns `words`.
      implementation: None, "xla", "pallas" or "triton", see `pallas_kernels`.
      interpret: run the named kernel on any device, slowly; for tests.

    Returns:
      `Applied`: `out` has the shape of theta (or g), h keeps its own, `last` is the mask of this step. If scalars.ok
      is 0, everything is as before, bit for bit.

    Raises:
      ValueError: `block` is not allowed (names the allowed ones), or shapes, dtypes or arguments do not fit.
      NotImplementedError: the named implementation is not for this call or this device.

    Example:
      >>> from _scape_common.adams import coefficients
      >>> theta, h, g = jnp.ones(3), jnp.array([1.0, 2.0, 4.0]), jnp.ones(3)
      >>> last, words = jnp.array([0b001], jnp.uint32), jnp.array([0b101], jnp.uint32)
      >>> rule = coefficients(jnp.float32(1), b1=0.5, b2=0.5, eps=0.0)
      >>> scalars = Scalars(ok=1, scale=1, clip=1, eta=0.5, decay=0, rule=rule)
      >>> out = apply_pass(theta, h, g, last, words, jnp.array([1.0, 9.0]), 2, scalars)
      >>> out.h.tolist(), [round(x, 4) for x in out.out.tolist()], out.last.tolist()
      ([1.0, 2.5, 4.5], [0.2929, 1.0, 0.5], [5])

    References:
      SCAPE, arXiv 2607.01678, Algorithm 1. AdamS, arXiv 2505.16363.
    """
    h, g, last, words, total = (jnp.asarray(x) for x in (h, g, last, words, total))
    rows = Rows(h.size, block, k, k_last)
    check_entries("h", h, rows, ("float32",))
    check_entries("g", g, rows)
    for mask in (last, words):
        check_words(mask, rows)
    if bias_correction not in BIAS_CORRECTIONS:
        raise ValueError(f"bias_correction must be one of {BIAS_CORRECTIONS}, got {bias_correction!r}.")
    if total.ndim != 1 or not fits_at(first, rows, total.size):
        raise ValueError(
            f"total must have at least first + {rows.kept} entries, got {total.shape} and first = {first}."
        )
    if theta is None and update_dtype is None:
        raise ValueError(
            "theta is None, so only an update can be returned. Give update_dtype, or pass the parameters as theta."
        )
    shape = jnp.shape(g if theta is None else theta)
    theta = jnp.zeros((0,), jnp.float32) if theta is None else jnp.asarray(theta)
    if theta.size:
        check_entries("theta", theta, rows)
    if next_k is not None and np.shape(next_k) != (2,):
        raise ValueError(
            "next_k must be int32 (2,), the entries to keep in a full row and in the last row, got the shape "
            f"{np.shape(next_k)}."
        )
    flat = [x.reshape(-1) for x in (theta, h, g)]
    arrays = [reference.pack_scalars(scalars, () if next_k is None else next_k), *flat, last, words, total]
    settings = reference.Settings(
        bias_correction, clip_all, finite, update_dtype is not None, next_k is not None
    )
    dtype = jnp.dtype(theta.dtype if update_dtype is None else update_dtype)
    options = dict(rows=rows, first=first, settings=settings, dtype=dtype)
    in_mosaic: dict[str, Callable] = {"word_starts": word_starts, "pack": pack}
    out, new_h, new_last = _dispatch.run(
        "apply_pass",
        *arrays,
        *after,
        **_dispatch.bind_implementations(
            reference.update, "apply_pass", _samples.apply_pass, in_mosaic, **options
        ),
        implementation=implementation,
        unsupported=no_kernel(rows, theta.dtype, g.dtype, total.dtype, dtype, allowed=DTYPES)
        or (None if rows.kept else "no entries are kept"),
        interpret=interpret,
    )
    return Applied(out.reshape(shape), new_h.reshape(h.shape), new_last)
