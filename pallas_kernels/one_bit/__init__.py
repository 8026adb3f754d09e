"""Implements the passes of `onebit` by C kernels on CPUs, and otherwise by `reference`, which has the details."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from jax import ShapeDtypeStruct as Like

from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Scalar
from pallas_kernels import touched
from pallas_kernels._cpu_dispatch import run_on_own_device
from pallas_kernels._dispatch import partitioning_obstacle
from pallas_kernels._native import Library
from pallas_kernels.one_bit import reference

MAX_ROW = 16384
SOURCE = Path(__file__).with_name("native.c")
LIBRARY = Library(SOURCE)


def has_kernels() -> bool:
    """Returns whether JAX runs on CPUs and has the kernels, which the first call compiles."""
    return LIBRARY.is_available()


def encode(
    residual: jax.Array,
    g: jax.Array,
    factor: Scalar,
    decay: Scalar,
    count: Scalar,
    ok: Scalar,
    *,
    k: int,
) -> tuple[jax.Array, jax.Array]:
    """Adds the rotated gradient to the residual in place and quantizes it to signs, moving 12 bytes per entry."""
    rows, row = residual.shape
    if not rows or rows != -(-g.size // row):
        raise ValueError(
            f"the residual has shape {residual.shape}, which does not fit a gradient of {g.size} entries. Give it as many "
            "rows as the flattened gradient fills."
        )
    plain = functools.partial(reference.encode, k=k)
    kernel = _make_in_place_kernel("encode", (rows * row,), rows, k) if _is_supported(row, k) else None
    return _run_kernel_or_reference(
        plain, kernel, *_as_float32(residual, g), *_cast_scalars(factor, decay, count, ok)
    )


def combine(
    m: jax.Array,
    messages: jax.Array,
    decay: Scalar,
    momentum: Scalar,
    count: Scalar,
    ok: Scalar,
) -> tuple[jax.Array, jax.Array]:
    """Averages the workers' messages into the momentum in place, and quantizes the resulting direction."""
    (rows, row), (_, received, words) = m.shape, messages.shape
    if received != rows:
        raise ValueError(f"the messages must have the {rows} rows of the momentum, got {messages.shape}.")
    plain, k = reference.combine, 32 * (words - 1)
    kernel = _make_in_place_kernel("combine", m.shape, rows, k) if _is_supported(row, k) else None
    scalars = _cast_scalars(decay, momentum, count, ok)
    return _run_kernel_or_reference(plain, kernel, *_as_float32(m), messages.astype(jnp.uint32), *scalars)


def decode(message: jax.Array, count: Scalar, *, row: int) -> jax.Array:
    """Decodes a message to int8 update signs, rotating only the entries that were sent."""
    (rows, words), plain = message.shape, functools.partial(reference.decode, row=row)
    fits = _is_supported(row, 32 * words - 32)
    kernel = LIBRARY.kernel("decode", Like((rows, row), jnp.int8)) if fits else None
    return _run_kernel_or_reference(plain, kernel, message.astype(jnp.uint32), jnp.int32(count).reshape(()))


def flags_of(g: jax.Array) -> jax.Array:
    """Flags the nonzero rows and columns of a gradient. The kernel reads very little unless some are zero."""
    matrices, rows, columns = shape = touched.as_matrices(g.shape)

    def kernel(g: jax.Array) -> jax.Array:
        call = LIBRARY.kernel("flags", (Like((matrices, rows), bool), Like((matrices, columns), bool)))
        return jnp.concatenate([x.reshape(-1) for x in call(g.reshape(shape))])

    return _run_kernel_or_reference(
        touched.flags_of, kernel if rows > 1 and g.size else None, *_as_float32(g)
    )


def _is_supported(row: int, k: int) -> bool:
    return 32 <= k <= row <= MAX_ROW and row.bit_count() == k.bit_count() == 1


def _as_float32(*values: Any) -> list[jax.Array]:
    return [jnp.asarray(x, jnp.float32) for x in values]


def _cast_scalars(first: Any, second: Any, count: Scalar, ok: Scalar) -> list[jax.Array]:
    """Casts scalars to the dtypes that the C kernels read without checking."""
    return [x.reshape(()) for x in (*_as_float32(first, second), jnp.int32(count), jnp.asarray(ok, bool))]


def _make_in_place_kernel(name: str, stored: tuple[int, ...], rows: int, k: int) -> Callable[..., Any]:
    """Wraps a C kernel that updates its first argument in place, and also returns a message.

    XLA copies a buffer that reaches a kernel through a reshape. So it gets back the shape in which the state holds it,
    (workers of this device, *stored), and the two reshapes cancel.
    """
    shape = stored if is_shared() else (1, *stored)
    call = LIBRARY.kernel(name, (Like(shape, jnp.float32), Like((rows, k // 32 + 1), jnp.uint32)), {0: 0})

    def kernel(buffer: jax.Array, *others: jax.Array) -> tuple[jax.Array, jax.Array]:
        new, message = call(buffer.reshape(shape), *others)
        return new.reshape(buffer.shape), message

    return kernel


def _run_kernel_or_reference(
    plain: Callable[..., Any], kernel: Callable[..., Any] | None, *args: jax.Array
) -> Any:
    if kernel is None or partitioning_obstacle() or not has_kernels():
        return plain(*args)
    return run_on_own_device(kernel, plain, *args)
