"""Legacy: splits a low-rank product off matrices and adds it back, as `compress` did in version 0.2.

For K matrices, `left` is float32 (K, long, r), `right` (K, short, r), and `sizes` (K, 1, short), the column scales.
The kernels are in Triton only. `implementation` and `interpret` are as in `pallas_kernels`.
"""

import functools
from typing import Any

import jax

from pallas_kernels import _dispatch, _samples, _triton
from pallas_kernels.low_rank import reference
from pallas_kernels.low_rank.reference import Coded

__all__ = ["Coded", "join_tiles", "split_tiles"]


def split_tiles(
    x: jax.Array, left: jax.Array, right: jax.Array, sizes: jax.Array, **choice: Any
) -> tuple[jax.Array, ...]:
    """Returns the padded, rotated remainder (x - left right^T) / sizes, and flags of x's nonzero rows and columns."""
    return _dispatch_pass("split", (x, left, right, sizes), {}, **choice)


def join_tiles(
    left: jax.Array, right: jax.Array, sizes: jax.Array, *arrays: Any, bits: int, **choice: Any
) -> tuple[jax.Array, ...]:
    """Dequantizes a remainder and adds the low-rank product, which inverts `split_tiles`.

    `arrays` are the row and column flags, and the fields of the `Coded` remainder. It returns the matrices, the squared norm
    of each (K,), and the squared norm of each column of the remainder (K, short).
    """
    return _dispatch_pass("join", (left, right, sizes, *arrays), {"bits": bits}, **choice)


def _dispatch_pass(
    name: str, arrays: tuple[Any, ...], static: dict[str, int], **choice: Any
) -> tuple[jax.Array, ...]:
    def kernel(*arrays: Any, **options: Any) -> Any:
        twin = functools.partial(_triton.lazy_kernel("low_rank", name), **static | options)
        # jax-triton has no rule for vmap.
        return jax.custom_batching.sequential_vmap(lambda *x: twin(*x))(*arrays)

    plain = functools.partial(getattr(reference, name), **static)
    sample = functools.partial(_samples.low_rank, **static)
    return _dispatch.run(
        f"{name}_tiles", *arrays, reference=plain, kernels={"triton": kernel}, sample=sample, **choice
    )
