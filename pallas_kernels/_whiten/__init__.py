"""Runs an entire whitening step of a small matrix in one CPU kernel. The plain version is in scape_jax/_whiten.

For that, XLA compiles a dozen kernels for each shape, which delays the first step of a small model by seconds.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from pallas_kernels._native import Library, numbers

LIBRARY = Library(Path(__file__).with_name("native.c"), ("-O2", "-ffp-contract=fast"), needs_avx2=True)
_MOST_ENTRIES = 2**18  # of a matrix, which one thread takes and keeps in its cache


class Settings(NamedTuple):
    """Holds the kernel's scalars in the order of native.c. The last three configure the inverse root."""

    renews: Any
    decay: Any
    eps: Any
    column_decay: float
    column_eps: float
    floor: float
    margin: float
    stretches: Sequence[float]


def is_supported(stack: jax.Array) -> bool:
    return LIBRARY.takes(stack) and stack.shape[1] * stack.shape[2] <= _MOST_ENTRIES


def step(
    stack: jax.Array, factor: jax.Array, root: jax.Array, columns: jax.Array, settings: Settings
) -> tuple[jax.Array, ...]:
    """Whitens a stack of matrices, and returns it with the new factor, bfloat16 inverse root and column statistics."""
    arrays = stack, factor, root, columns
    return LIBRARY.kernel("step", arrays, {0: 0})(*arrays, numbers(*settings[:-1], *settings.stretches))
