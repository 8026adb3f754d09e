"""Computes the Gram matrices for whitening, by a C kernel on CPUs with AVX2 and otherwise in plain JAX."""

from pathlib import Path

import jax
import jax.numpy as jnp

from pallas_kernels._cpu_dispatch import run_on_own_device
from pallas_kernels._gram import reference
from pallas_kernels._native import Library

LIBRARY = Library(Path(__file__).with_name("native.c"), ("-O2", "-ffp-contract=fast"), needs_avx2=True)
_BLOCK = 192  # rows, as in native.c


def gram(stack: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns G G^T and the diagonal of G^T G for stacked matrices. The kernel computes only half of each product."""
    if stack.dtype != jnp.float32 or not LIBRARY.takes(stack):
        return reference.gram(stack)
    return run_on_own_device(_gram_by_kernel, reference.gram, stack)


def _gram_by_kernel(stack: jax.Array) -> tuple[jax.Array, jax.Array]:
    short, long = sorted(stack.shape[1:])
    shapes = (short, short), (-(-short // _BLOCK), long)
    results = [jax.ShapeDtypeStruct((len(stack), *shape), jnp.float32) for shape in shapes]
    products, squares = LIBRARY.kernel("blocks", results)(stack)
    return products, squares.sum(1)
