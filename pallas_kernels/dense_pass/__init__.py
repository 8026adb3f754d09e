"""Applies AdamW or AdamS to one leaf, by a fused C kernel on CPUs."""

from pathlib import Path

import jax.numpy as jnp
from jax import Array

from pallas_kernels._cpu_dispatch import run_on_own_device
from pallas_kernels._native import Library, numbers
from pallas_kernels.dense_pass import reference

LIBRARY = Library(Path(__file__).with_name("native.c"))


def adam(scalars: reference.Numbers, g: Array, theta: Array, m: Array, *v: Array) -> tuple[Array, ...]:
    """Takes an AdamW or AdamS step in place, moving 28 or 20 bytes per entry. See `reference.adam`."""
    args = numbers(*scalars), g, theta, m, *v
    are_alike = all(x.shape == g.shape and x.dtype == jnp.float32 for x in args[1:])
    if not LIBRARY.is_available() or not g.size or not are_alike:
        return reference.adam(*args)
    results = args[2:]
    # The results overwrite theta and the moments, but an update (`change`) must leave theta as it is.
    kernel = LIBRARY.kernel("adam", results, {2 + i: i for i in range(scalars.change, len(results))})
    return run_on_own_device(kernel, reference.adam, *args)
