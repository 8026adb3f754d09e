"""Dispatches the passes of `onebit` to Triton kernels, or to `reference`, which has the details.

`implementation` and `interpret` are those of `_dispatch.run`. With `finite`, a gradient that is not finite counts as zero.
Each step sends k entries of every row, chosen by the step number `count`, and changes no buffer unless it is `ok`.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from _scape_common.codecs import touched
from _scape_common.mesh.axis import equally_varying
from _scape_common.mesh.shared_map import is_batched, on_own_device
from _scape_common.typing import Scalar
from pallas_kernels import _dispatch, _samples, _triton
from pallas_kernels._rows import MAX_KERNEL_BLOCK, MAX_KERNEL_SIZE
from pallas_kernels.one_bit import reference
from pallas_kernels.one_bit._tiles import MIN_ROW, SIGNS_A_WORD, tiles_of


def no_kernel(row: int, size: int = 1, k: int = 32) -> str | None:
    """Returns why no kernel supports `size` entries in such rows, of which k are sent, or None if one does."""
    if not MIN_ROW <= row <= MAX_KERNEL_BLOCK or row.bit_count() != 1:
        return f"rows of {row} entries, not a power of two from {MIN_ROW} to {MAX_KERNEL_BLOCK}"
    if k < 32 or row % k:
        return f"{k} entries of a row, not a power of two from 32 to {row}"
    return None if 0 < size <= MAX_KERNEL_SIZE else f"{size} entries, not 1 to {MAX_KERNEL_SIZE}"


def survey(g: jax.Array, *, finite: bool = False, **choice: Any) -> tuple[jax.Array, jax.Array]:
    """Returns the norm of `g` and the flags of its nonzero rows and columns, reading it once."""

    def plain(g, finite):
        x = g.astype(jnp.float32)
        return jnp.sqrt(jnp.sum(x * x)), touched.flags_of(_zero_nonfinite(x, finite))

    def by_kernel(kernel, g):
        shape = touched.as_matrices(g.shape)
        _, rows, columns = shape
        squares, row_flags, column_flags = kernel(g.reshape(shape))
        norm, grid = jnp.sqrt(jnp.sum(squares)), tiles_of(*shape)[:3]
        if rows == 1:
            return norm, row_flags.any()[None]
        # The grid is (matrices, tiles down, tiles across), and a row or column counts if any of its tiles has flagged it.
        row_flags = row_flags.reshape(*grid, -1).any(axis=2).reshape(grid[0], -1)[:, :rows]
        column_flags = column_flags.reshape(*grid, -1).any(axis=1).reshape(grid[0], -1)[:, :columns]
        return norm, jnp.concatenate([row_flags.reshape(-1), column_flags.reshape(-1)])

    return _dispatch_pass(
        "survey", plain, by_kernel, [_as_kernel_dtype(g)], no_kernel(MIN_ROW, g.size), choice, finite=finite
    )


def encode(
    residual: jax.Array,
    g: jax.Array,
    factor: Scalar,
    decay: Scalar,
    count: Scalar,
    ok: Scalar,
    *,
    k: int,
    finite: bool = False,
    **choice: Any,
) -> tuple[jax.Array, jax.Array]:
    """Adds the rotated gradient to the residual in place and quantizes it to signs, moving 12 bytes per entry."""
    rows, row = residual.shape
    if rows != -(-g.size // row):
        raise ValueError(
            f"the residual has shape {residual.shape}, which does not fit a gradient of {g.size} entries. Give it as many "
            "rows as the flattened gradient fills."
        )

    def plain(residual, g, rates, step, k, finite):
        x = _zero_nonfinite(g.astype(jnp.float32), finite)
        return reference.encode(residual, x, rates[0], rates[1], step[0], step[1] != 0, k=k)

    arrays = [jnp.asarray(residual, jnp.float32), _as_kernel_dtype(g).reshape(-1)]
    arrays += [_pack_pair(factor, decay, jnp.float32), _step_scalars(count, ok, row // k)]
    return _dispatch_pass(
        "encode", plain, _by_rows, arrays, no_kernel(row, residual.size, k), choice, k=k, finite=finite
    )


def combine(
    m: jax.Array,
    messages: jax.Array,
    decay: Scalar,
    momentum: Scalar,
    count: Scalar,
    ok: Scalar,
    **choice: Any,
) -> tuple[jax.Array, jax.Array]:
    """Averages the workers' messages into the momentum in place, and quantizes the resulting direction."""
    (rows, row), k = m.shape, 32 * (messages.shape[2] - 1)
    if messages.shape[1] != rows:
        raise ValueError(f"the messages must have the {rows} rows of the momentum, got {messages.shape}.")

    def plain(m, messages, rates, step):
        return reference.combine(m, messages, rates[0], rates[1], step[0], step[1] != 0)

    arrays = [jnp.asarray(m, jnp.float32), jnp.asarray(messages, jnp.uint32)]
    arrays += [_pack_pair(decay, momentum, jnp.float32), _step_scalars(count, ok, row // k)]
    return _dispatch_pass(
        "combine", plain, _by_rows, arrays, no_kernel(row, max(m.size, messages.size), k), choice
    )


def decode(message: jax.Array, count: Scalar, *, row: int, **choice: Any) -> jax.Array:
    """Decodes a message to update signs. The kernel writes two bits per entry, which XLA unpacks in their consumer."""
    rows, k = len(message), 32 * (message.shape[1] - 1)

    def plain(message, step, row):
        return reference.decode(message, step[0], row=row)

    def by_kernel(kernel, *args):
        (words,) = kernel(*args)
        # Shifting a pair of bits to the top and back extends its sign.
        to_top = 30 - 2 * jnp.arange(SIGNS_A_WORD, dtype=jnp.int32)
        return (words[:, None] << to_top[None, :] >> 30).astype(jnp.int8).reshape(-1, row)

    arrays = [jnp.asarray(message, jnp.uint32), _step_scalars(count, ok=True, turns=row // k)]
    return _dispatch_pass("decode", plain, by_kernel, arrays, no_kernel(row, rows * row, k), choice, row=row)


def _by_rows(kernel: Callable[..., Any], buffer: jax.Array, *others: jax.Array) -> tuple[jax.Array, ...]:
    return tuple(x.reshape(len(buffer), -1) for x in kernel(buffer, *others))


def _as_kernel_dtype(g: jax.Array) -> jax.Array:
    return jnp.asarray(g, g.dtype if g.dtype == jnp.bfloat16 else jnp.float32)


def _zero_nonfinite(g: jax.Array, finite: bool) -> jax.Array:
    return jnp.where(jnp.isfinite(g), g, 0.0) if finite else g


def _pack_pair(first: Any, second: Any, dtype: DTypeLike) -> jax.Array:
    return jnp.stack([jnp.asarray(x, dtype).reshape(()) for x in (first, second)])


def _step_scalars(count: Scalar, ok: Scalar, turns: int) -> jax.Array:
    return _pack_pair(count % turns, ok, jnp.int32)


def _dispatch_pass(
    name: str,
    plain: Callable[..., Any],
    by_kernel: Callable[..., Any],
    arrays: list[jax.Array],
    unsupported: str | None,
    choice: dict[str, Any],
    **static: Any,
) -> Any:
    """Runs the Triton kernel `name` through `by_kernel`, or else `plain`, which also gives the derivatives.

    `by_kernel(kernel, *arrays)` adapts the arrays to the kernel, and its results to those of `plain(*arrays)`. `unsupported`
    says why the kernel cannot run, if so. `choice` has `implementation` and `interpret`, and `static` goes to both forms.
    """
    plain, batched = functools.partial(plain, **static), is_batched()

    def kernel(*args: jax.Array, **options: Any) -> Any:
        return by_kernel(functools.partial(_triton.lazy_kernel("one_bit", name), **static | options), *args)

    @jax.custom_jvp
    def dispatch(*args: jax.Array) -> Any:
        return _dispatch.run(
            f"{name}_bits",
            *args,
            reference=plain,
            kernels={"triton": kernel},
            sample=lambda *x: _samples.one_bit(name, *x, **static)._replace(is_batched=batched),
            unsupported=unsupported,
            plain_if_divided=True,
            **choice,
        )

    dispatch.defjvp(lambda args, tangents: jax.jvp(plain, args, tangents))
    return on_own_device(dispatch)(*equally_varying(arrays))
