"""The passes of `onebit` for GPUs: each is a kernel in Pallas or Triton, or `reference`, which describes the arguments.

`implementation` and `interpret` are those of `_dispatch.run`. With `finite`, a gradient that is not finite counts as zero.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.mesh.shared_map import on_own_device
from pallas_kernels import _dispatch, _pallas, _triton, touched
from pallas_kernels._rows import MAX_KERNEL_BLOCK, MAX_KERNEL_SIZE
from pallas_kernels.one_bit import pallas, reference
from pallas_kernels.one_bit._tiles import MIN_ROW, SIGNS_A_WORD, tiles_of


def no_kernel(row: int, size: int = 1, k: int = 32) -> str | None:
    """Why no kernel takes `size` entries in such rows, of which k travel; None if one does."""
    if not MIN_ROW <= row <= MAX_KERNEL_BLOCK or row.bit_count() != 1:
        return f"rows of {row} entries, not a power of two from {MIN_ROW} to {MAX_KERNEL_BLOCK}"
    if k < 32 or row % k:
        return f"{k} entries of a row, not a power of two from 32 to {row}"
    return None if 0 < size <= MAX_KERNEL_SIZE else f"{size} entries, not 1 to {MAX_KERNEL_SIZE}"


def survey(g: jax.Array, *, finite: bool = False, **choice: Any) -> tuple[jax.Array, jax.Array]:
    """(norm of g as it is, `touched.flags_of` it) in one read: 4 bytes an entry."""
    _, rows, columns = shape = touched.as_matrices(g.shape)

    def plain(g):
        x = g.astype(jnp.float32)
        return jnp.sqrt(jnp.sum(x * x)), touched.flags_of(_cleaned(x, finite))

    def by(kernel, g):
        squares, of_rows, of_columns = kernel(g.reshape(shape), finite=finite)
        norm, grid = jnp.sqrt(jnp.sum(squares)), tiles_of(*shape)[:3]
        if rows == 1:
            return norm, of_rows.any()[None]
        of_rows = of_rows.reshape(*grid, -1).any(axis=2).reshape(grid[0], -1)[:, :rows]
        of_columns = of_columns.reshape(*grid, -1).any(axis=1).reshape(grid[0], -1)[:, :columns]
        return norm, jnp.concatenate([of_rows.reshape(-1), of_columns.reshape(-1)])

    return _run("survey", plain, by, [_readable(g)], no_kernel(MIN_ROW, g.size), choice)


def encode(
    residual: jax.Array,
    g: jax.Array,
    factor: Any,
    decay: Any,
    count: Any,
    ok: Any,
    *,
    k: int,
    finite: bool = False,
    **choice: Any,
) -> tuple[jax.Array, jax.Array]:
    """The kernel reads g, and reads and writes the residual in place: 12 bytes an entry."""
    rows, row = residual.shape
    if rows != -(-g.size // row):
        raise ValueError(f"the residual must have the rows of {g.size} entries, got {residual.shape}.")

    def plain(residual, g, rates, step):
        x = _cleaned(g.astype(jnp.float32), finite)
        return reference.encode(residual, x, rates[0], rates[1], step[0], step[1] != 0, k=k, with_first=True)

    def by(kernel, *args):
        return tuple(x.reshape(rows, -1) for x in kernel(*args, k=k, finite=finite))

    arrays = [jnp.asarray(residual, jnp.float32), _readable(g).reshape(-1)]
    arrays += [_pair(factor, decay, jnp.float32), _step(count, ok, row // k)]
    return _run("encode", plain, by, arrays, no_kernel(row, residual.size, k), choice)


def combine(
    m: jax.Array, messages: jax.Array, decay: Any, momentum: Any, count: Any, ok: Any, **choice: Any
) -> tuple[jax.Array, jax.Array]:
    """The kernel reads and writes the entries of m that are sent, in place."""
    (rows, row), k = m.shape, 32 * (messages.shape[2] - 1)
    if messages.shape[1] != rows:
        raise ValueError(f"the messages must have the {rows} rows of the momentum, got {messages.shape}.")

    def plain(m, messages, rates, step):
        return reference.combine(m, messages, rates[0], rates[1], step[0], step[1] != 0, with_first=True)

    def by(kernel, *args):
        return tuple(x.reshape(rows, -1) for x in kernel(*args))

    arrays = [jnp.asarray(m, jnp.float32), jnp.asarray(messages, jnp.uint32)]
    arrays += [_pair(decay, momentum, jnp.float32), _step(count, ok, row // k)]
    return _run("combine", plain, by, arrays, no_kernel(row, max(m.size, messages.size), k), choice)


def decode(message: jax.Array, count: Any, *, row: int, **choice: Any) -> jax.Array:
    """The kernel writes two bits an entry, which XLA unpacks in the pass that uses them."""
    rows, k = len(message), 32 * (message.shape[1] - 1)

    def plain(message, step):
        return reference.decode(message, step[0], row=row, with_first=True)

    def by(kernel, *args):
        (words,) = kernel(*args, row=row)
        to_top = 30 - 2 * jnp.arange(SIGNS_A_WORD, dtype=jnp.int32)
        return (words[:, None] << to_top[None, :] >> 30).astype(jnp.int8).reshape(rows, row)

    arrays = [jnp.asarray(message, jnp.uint32), _step(count, True, row // k)]
    return _run("decode", plain, by, arrays, no_kernel(row, rows * row, k), choice)


def _readable(g: jax.Array) -> jax.Array:
    return jnp.asarray(g, g.dtype if g.dtype == jnp.bfloat16 else jnp.float32)


def _cleaned(g: jax.Array, finite: bool) -> jax.Array:
    return jnp.where(jnp.isfinite(g), g, 0.0) if finite else g


def _pair(first: Any, second: Any, dtype: Any) -> jax.Array:
    return jnp.stack([jnp.asarray(x, dtype).reshape(()) for x in (first, second)])


def _step(count: Any, ok: Any, turns: int) -> jax.Array:
    return _pair(count % turns, ok, jnp.int32)


def _run(
    name: str,
    plain: Callable[..., Any],
    by: Callable[..., Any],
    arrays: list[jax.Array],
    unsupported: str | None,
    choice: dict[str, Any],
) -> Any:
    """plain(*arrays), or by(kernel, *arrays) with the function `name` of a language. Derivatives are those of `plain`."""

    def form(kernel: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *args, **options: by(functools.partial(kernel, **options), *args)

    @jax.custom_jvp
    def chosen(*args: jax.Array) -> Any:
        return _dispatch.run(
            f"{name}_bits",
            *args,
            reference=plain,
            kernels={"pallas": form(getattr(pallas, name)), "triton": form(_triton.twin("one_bit", name))},
            unsupported=unsupported,
            plain_if_divided=True,
            **choice,
        )

    chosen.defjvp(lambda args, tangents: jax.jvp(plain, args, tangents))
    return on_own_device(chosen)(*_pallas.equally_varying(arrays))
