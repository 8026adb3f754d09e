"""The passes of `compress` over whole matrices: to a rotated rest beside a product of low rank, and back.

For K matrices, `left` is float32 (K, long, r), `right` (K, short, r), and `sizes` (K, 1, short), of the rest's columns.
The kernels are in Triton only. `implementation` and `interpret` are as in `pallas_kernels`.
"""

import functools
from typing import Any

import jax

from pallas_kernels import _dispatch, _triton
from pallas_kernels.low_rank import reference
from pallas_kernels.low_rank.reference import Coded

__all__ = ["Coded", "join_tiles", "split_tiles"]


def split_tiles(
    x: jax.Array, left: jax.Array, right: jax.Array, sizes: jax.Array, **choice: Any
) -> tuple[jax.Array, ...]:
    """((x - left right^T) / sizes with its rows filled and rotated; bool, the rows and the columns of x that are not 0)."""
    return _run("split", (x, left, right, sizes), {}, **choice)


def join_tiles(
    left: jax.Array, right: jax.Array, sizes: jax.Array, *arrays: Any, bits: int, **choice: Any
) -> tuple[jax.Array, ...]:
    """Undoes `split_tiles`. arrays: the rows and the columns outside of which all is 0, and the fields of a `Coded` rest.

    Returns:
      The matrices; (K,), the sum of the squares of each; (K, short), those of the rest alone in each column.
    """
    return _run("join", (left, right, sizes, *arrays), {"bits": bits}, **choice)


def _run(name: str, arrays: tuple[Any, ...], static: dict[str, int], **choice: Any) -> tuple[jax.Array, ...]:
    def kernel(*arrays: Any, **options: Any) -> Any:
        twin = functools.partial(_triton.twin("low_rank", name), **static, **options)
        # jax-triton has no rule for vmap.
        return jax.custom_batching.sequential_vmap(lambda *x: twin(*x))(*arrays)

    plain = functools.partial(getattr(reference, name), **static)
    return _dispatch.run(f"{name}_tiles", *arrays, reference=plain, kernels={"triton": kernel}, **choice)
