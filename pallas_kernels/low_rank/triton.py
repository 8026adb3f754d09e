"""Legacy: implements the passes in Triton, with one program that reads and writes each square tile once.

Products run on tensor cores as three of TF32, which is nearly as exact as float32. Sums over tiles are left to XLA: atomics
would add them in any order, and all workers must get the same bits.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import triton
import triton.language as tl

from pallas_kernels import _triton
from pallas_kernels.low_rank.reference import BLOCK, Coded, turn, width_of

SIDE = 64
side, block = tl.constexpr(SIDE), tl.constexpr(BLOCK)


@triton.jit
def place(long: tl.constexpr, short: tl.constexpr):
    """Returns this program's matrix index, its rows (side, 1) and columns (1, side), and its slots for partial sums."""
    down, across = (long + side - 1) // side, (short + side - 1) // side
    program, i = tl.program_id(0), tl.arange(0, side)
    row, column = program // across % down * side + i[:, None], program % across * side + i[None, :]
    return (program // (down * across)).to(tl.int64), row, column, program * side + i


@triton.jit
def product(
    left_ptr, right_ptr, matrix, row, column, long: tl.constexpr, short: tl.constexpr, rank: tl.constexpr
):
    left_ptr, right_ptr = left_ptr + matrix * long * rank, right_ptr + matrix * short * rank
    total = tl.zeros((side, side), tl.float32)
    for first in range(0, rank, 16):
        j = first + tl.arange(0, 16)
        a = tl.load(left_ptr + row * rank + j[None, :], mask=(row < long) & (j[None, :] < rank), other=0.0)
        b = tl.load(
            right_ptr + column * rank + j[:, None], mask=(column < short) & (j[:, None] < rank), other=0.0
        )
        total = tl.dot(a, b, total, input_precision="tf32x3")
    return total


@triton.jit
def rotated(x, turn_ptr):
    i = tl.arange(0, block)
    matrix = tl.load(turn_ptr + i[:, None] * block + i[None, :])
    pieces = tl.reshape(x, (side * side // block, block))
    return tl.reshape(tl.dot(pieces, matrix, input_precision="tf32x3"), (side, side))


@triton.jit
def split_tiles(
    turn_ptr, left_ptr, right_ptr, inverse_ptr, x_ptr, rest_ptr, rows_ptr, columns_ptr,
    long: tl.constexpr, short: tl.constexpr, width: tl.constexpr, rank: tl.constexpr,
):  # fmt: skip
    matrix, row, column, slots = place(long, short)
    low_rank = product(left_ptr, right_ptr, matrix, row, column, long, short, rank)
    line = matrix * long + row
    x = tl.load(x_ptr + line * short + column, mask=(row < long) & (column < short), other=0.0)
    is_set = tl.where(x == 0, 0, 1)
    tl.store(rows_ptr + slots, tl.max(is_set, axis=1).to(tl.int8))
    tl.store(columns_ptr + slots, tl.max(is_set, axis=0).to(tl.int8))
    rest = (x - low_rank) * tl.load(inverse_ptr + matrix * short + column, mask=column < short, other=0.0)
    tl.store(rest_ptr + line * width + column, rotated(rest, turn_ptr), mask=(row < long) & (column < width))


@triton.jit
def join_tiles(
    turn_ptr, left_ptr, right_ptr, sizes_ptr, codes_ptr, steps_ptr, plus_ptr, rows_ptr, columns_ptr,
    x_ptr, squares_ptr, power_ptr,
    long: tl.constexpr, short: tl.constexpr, width: tl.constexpr, rank: tl.constexpr,
    bits: tl.constexpr, has_plus: tl.constexpr,
):  # fmt: skip
    matrix, row, column, slots = place(long, short)
    line, inside = matrix * long + row, (row < long) & (column < width)
    row_bytes: tl.constexpr = width * bits // 8
    codes = tl.load(codes_ptr + line * row_bytes + column % row_bytes, mask=inside, other=0).to(tl.int32)
    levels = (codes >> tl.where(column < width, column // row_bytes * bits, 0)) & ((1 << bits) - 1)
    rest = (levels - ((1 << bits) - 1) / 2) * tl.load(steps_ptr + line, mask=row < long, other=0.0)
    if has_plus:
        rest += tl.load(plus_ptr + line * width + column, mask=inside, other=0.0)
    rest = rotated(rest, turn_ptr) * tl.load(
        sizes_ptr + matrix * short + column, mask=column < short, other=0.0
    )
    tl.store(power_ptr + slots, tl.sum(rest * rest, axis=0))
    x = rest + product(left_ptr, right_ptr, matrix, row, column, long, short, rank)
    is_used = tl.load(rows_ptr + line, mask=row < long, other=0) != 0
    is_used &= tl.load(columns_ptr + matrix * short + column, mask=column < short, other=0) != 0
    x = tl.where(is_used, x, 0.0)
    tl.store(squares_ptr + slots, tl.sum(x * x, axis=0))
    tl.store(x_ptr + line * short + column, x, mask=(row < long) & (column < short))


def _launch_tiled(
    kernel: Any, operands: list[Any], columns: int, dtype: Any, interpret: bool, **constants: Any
) -> list[jax.Array]:
    """Launches a kernel on all tiles, and returns its matrices (K, long, columns) and two arrays of per-tile results."""
    (count, long, rank), short = operands[0].shape, operands[1].shape[1]
    tiles, matrix = (count, triton.cdiv(long, SIDE), triton.cdiv(short, SIDE)), turn(width_of(short))
    programs = int(np.prod(tiles))
    matrices, *sums = _triton.call(
        kernel,
        kernel.__name__,
        programs,
        [np.kron(np.eye(BLOCK // len(matrix), dtype=np.float32), matrix), *operands],
        [(count * long * columns, jnp.float32), *[(programs * SIDE, dtype)] * 2],
        constants=dict(long=long, short=short, width=width_of(short), rank=rank, **constants),
        num_warps=4,
        registers=168,
        interpret=interpret,
    )
    return [matrices.reshape(count, long, columns), *(x.reshape(*tiles, SIDE) for x in sums)]


def split(
    x: jax.Array, left: jax.Array, right: jax.Array, sizes: jax.Array, interpret: bool = False
) -> tuple[jax.Array, ...]:
    """Computes the rotated remainder like `reference.split`, by the Triton kernel."""
    count, long, short = x.shape
    rest, rows, columns = _launch_tiled(
        split_tiles, [left, right, 1 / sizes, x], width_of(short), jnp.int8, interpret
    )
    return rest, rows.any(2).reshape(count, -1)[:, :long], columns.any(1).reshape(count, -1)[:, :short]


def join(
    left: jax.Array, right: jax.Array, sizes: jax.Array, *arrays: Any, bits: int, interpret: bool = False
) -> tuple[jax.Array, ...]:
    """Reconstructs the matrices like `reference.join`, by the Triton kernel."""
    rest, short = Coded(*arrays[2:]), sizes.shape[2]
    operands = [left, right, sizes, *rest, *(x.astype(jnp.int8) for x in arrays[:2])]
    x, squares, power = _launch_tiled(
        join_tiles, operands, short, jnp.float32, interpret, bits=bits, has_plus=rest.plus is not None
    )
    return x, squares.sum((1, 2, 3)), power.sum(1).reshape(len(x), -1)[:, :short]
