"""Implements the passes of `compress` in Triton. Each kernel reads and writes a full matrix at most once.

A program takes a strip of rows of one block, and walks through its columns. Products run on tensor cores as three of TF32,
which is nearly as exact as float32. Sums over strips are left to XLA, since atomics would add them in any order.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import triton
import triton.language as tl

from pallas_kernels import _triton
from pallas_kernels._compress import codes, reference
from pallas_kernels._compress.blocks import Blocks

STRIP = 128
strip_rows, tile_columns = tl.constexpr(STRIP), tl.constexpr(32)
max_entry, nonfinite = tl.constexpr(reference.MAX_ENTRY), tl.constexpr(reference.NONFINITE)
sqrt2, shift = tl.constexpr(float(codes.SQRT2)), tl.constexpr(reference.SHIFT)


@triton.jit
def locate(long: tl.constexpr, rows: tl.constexpr, per_matrix: tl.constexpr, matrices: tl.constexpr):
    """Returns this program's matrix and block, its rows in each of them (strip_rows, 1), and which are not padding."""
    strips: tl.constexpr = (rows + strip_rows - 1) // strip_rows
    block = tl.program_id(0) // strips
    block_row = tl.program_id(0) % strips * strip_rows + tl.arange(0, strip_rows)[:, None]
    matrix, row = block // per_matrix, block % per_matrix * rows + block_row
    exists = (block_row < rows) & (row < tl.where(matrix < matrices, long, 0))
    return tl.minimum(matrix, matrices - 1).to(tl.int64), block.to(tl.int64), row, block_row, exists


@triton.jit
def entries(ptr, number, row, column, height: tl.constexpr, width: tl.constexpr, is_wide: tl.constexpr):
    """Returns pointers into one of several matrices (height, width), which are stored transposed if `is_wide`."""
    if height * width >= 1 << 31:
        row, column = row.to(tl.int64), column.to(tl.int64)
    return ptr + number * height * width + (column * height + row if is_wide else row * width + column)


@triton.jit
def low_rank(
    left_ptr, right_ptr, matrix, row, column, exists, long: tl.constexpr, short: tl.constexpr, rank: tl.constexpr
):  # fmt: skip
    # One tile of left right^T, summed over the rank in steps of 16, the least that tensor cores take.
    total = tl.zeros((strip_rows, tile_columns), tl.float32)
    for first in range(0, rank, 16):
        i, j = first + tl.arange(0, 16)[None, :], first + tl.arange(0, 16)[:, None]
        a = tl.load(entries(left_ptr, matrix, row, i, long, rank, False), exists & (i < rank), 0.0)
        b = tl.load(
            entries(right_ptr, matrix, column, j, short, rank, False), (column < short) & (j < rank), 0.0
        )
        total = tl.dot(a, b, total, input_precision="tf32x3")
    return total


@triton.jit
def load_scale(ptr, mask, sign: tl.constexpr):
    """Loads scales like `codes.decode_scale`, or their reciprocals if `sign` is -1."""
    # A byte b > 0 stands for sqrt(2)^(b - 128), so 256 - b is its reciprocal. 63 is float32's exponent bias 127 less 64.
    byte = (sign * tl.load(ptr, mask, 0).to(tl.int32)) & 255
    power = (((byte >> 1) + 63) << 23).to(tl.float32, bitcast=True)
    return tl.where(byte > 0, tl.where((byte & 1) > 0, sqrt2 * power, power), 0.0)


@triton.jit
def project_strips(
    grads_ptr, v_ptr, u_ptr, x_ptr, xv_ptr, xu_ptr, squares_ptr, bad_columns_ptr,
    matrices: tl.constexpr, long: tl.constexpr, short: tl.constexpr, is_wide: tl.constexpr, rows: tl.constexpr,
    per_matrix: tl.constexpr, r: tl.constexpr, s: tl.constexpr, padded_r: tl.constexpr, padded_s: tl.constexpr,
):  # fmt: skip
    """Adds the gradient to the residual X in place, and projects X on both bases. A program takes one strip of rows.

    Reads grads and x (matrices, long, short), stored transposed if `is_wide`, v (matrices, short, r) and u (matrices,
    long, s). Writes X V to xv (matrices, long, r), this strip's share of X^T U to xu (strips, short, s), each row's sum of
    squared gradients to squares, and flags of non-finite columns to bad_columns (strips, short). `rows` and `per_matrix`
    place the strip in its block, and `padded_r` and `padded_s` are the ranks as tensor cores need them.
    """
    matrix, _, row, _, exists = locate(long, rows, per_matrix, matrices)
    strip = tl.program_id(0).to(tl.int64)
    i, j = tl.arange(0, padded_r)[None, :], tl.arange(0, padded_s)[None, :]  # the columns of V and of U
    u = tl.load(entries(u_ptr, matrix, row, j, long, s, False), exists & (j < s), 0.0)
    xv, squares = tl.zeros((strip_rows, padded_r), tl.float32), tl.zeros((strip_rows, 1), tl.float32)
    for first in range(0, short, 16):  # with wider tiles, registers spill
        k = first + tl.arange(0, 16)
        column, line = k[None, :], k[:, None]
        inside = exists & (column < short)
        grads = tl.load(entries(grads_ptr, matrix, row, column, long, short, is_wide), inside, 0.0)
        is_finite, at = tl.abs(grads) < max_entry, entries(x_ptr, matrix, row, column, long, short, is_wide)
        x = tl.where(is_finite, grads + tl.load(at, inside, 0.0), 0.0)
        tl.debug_barrier()  # another thread may load the residual that this one overwrites
        tl.store(at, x, inside)
        squares += tl.sum(tl.where(is_finite, grads * grads, float("nan")), 1, keep_dims=True)
        tl.store(
            bad_columns_ptr + strip * short + k, tl.max(tl.where(is_finite, 0, 1), 0).to(tl.int8), k < short
        )
        v = tl.load(entries(v_ptr, matrix, line, i, short, r, False), (line < short) & (i < r), 0.0)
        xv = tl.dot(x, v, xv, input_precision="tf32x3")
        xu = tl.dot(tl.trans(x), u, input_precision="tf32x3")
        tl.store(entries(xu_ptr, strip, line, j, short, s, False), xu, (line < short) & (j < s))
    tl.store(entries(xv_ptr, matrix, row, i, long, r, False), xv, exists & (i < r))
    tl.store(squares_ptr + matrix * long + row, squares, exists)


@triton.jit
def measure_strips(
    x_ptr, left_ptr, right_ptr, worker_ptr, owned_ptr, rows_ptr, columns_ptr,
    matrices: tl.constexpr, long: tl.constexpr, short: tl.constexpr, is_wide: tl.constexpr, rows: tl.constexpr,
    per_matrix: tl.constexpr, rank: tl.constexpr, owned: tl.constexpr,
):  # fmt: skip
    """Stores the owned blocks of the remainder x - left right^T, and the squared row and column norms of x and of it."""
    matrix, block, row, block_row, exists = locate(long, rows, per_matrix, matrices)
    is_owned = block_row < tl.where(block // owned == tl.load(worker_ptr), rows, 0)
    x_norms, rest_norms = tl.zeros((strip_rows, 1), tl.float32), tl.zeros((strip_rows, 1), tl.float32)
    columns_ptr += tl.program_id(0).to(tl.int64) * 2 * short
    for first in range(0, short, tile_columns):
        column = first + tl.arange(0, tile_columns)[None, :]
        inside = column < short
        x = tl.load(entries(x_ptr, matrix, row, column, long, short, is_wide), exists & inside, 0.0)
        rest = x - low_rank(left_ptr, right_ptr, matrix, row, column, exists, long, short, rank)
        tl.store(
            entries(owned_ptr, block % owned, block_row, column, rows, short, is_wide),
            rest,
            is_owned & inside,
        )
        x_norms += tl.sum(x * x, 1, keep_dims=True)
        rest_norms += tl.sum(rest * rest, 1, keep_dims=True)
        tl.store(columns_ptr + column, tl.sum(x * x, 0, keep_dims=True), inside)
        tl.store(columns_ptr + short + column, tl.sum(rest * rest, 0, keep_dims=True), inside)
    tl.store(rows_ptr + 2 * block * rows + block_row, x_norms, block_row < rows)
    tl.store(rows_ptr + (2 * block + 1) * rows + block_row, rest_norms, block_row < rows)


@triton.jit
def quantize_strips(
    x_ptr, left_ptr, right_ptr, row_scales_ptr, column_scales_ptr, codes_ptr,
    matrices: tl.constexpr, long: tl.constexpr, short: tl.constexpr, is_wide: tl.constexpr, rows: tl.constexpr,
    per_matrix: tl.constexpr, rank: tl.constexpr, bits: tl.constexpr, row_bytes: tl.constexpr,
):  # fmt: skip
    """Quantizes a strip of the remainder x - left right^T. As in `codes.pack_codes`, column c is in byte c % row_bytes."""
    matrix, block, row, block_row, exists = locate(long, rows, per_matrix, matrices)
    row_inverse = load_scale(row_scales_ptr + block * rows + block_row, exists, -1)
    half: tl.constexpr = 1 << (bits - 1)
    for first in range(0, row_bytes, tile_columns):
        byte = first + tl.arange(0, tile_columns)[None, :]
        packed = tl.zeros((strip_rows, tile_columns), tl.int32)
        for piece in range(8 // bits):
            column = piece * row_bytes + byte
            inside = (column < short) & (byte < row_bytes)
            x = tl.load(entries(x_ptr, matrix, row, column, long, short, is_wide), exists & inside, 0.0)
            x -= low_rank(left_ptr, right_ptr, matrix, row, column, exists, long, short, rank)
            x = x * load_scale(column_scales_ptr + block * short + column, inside, -1) * row_inverse
            level = tl.minimum(tl.maximum(tl.floor(x), -half), half - 1).to(tl.int32)
            packed |= tl.where(inside, level + half, 0) << (piece * bits)
        at = entries(codes_ptr, block, block_row, byte, rows, row_bytes, is_wide)
        tl.store(at, packed.to(tl.uint8), (block_row < rows) & (byte < row_bytes))


@triton.jit
def decode_strips(
    owned_ptr, worker_ptr, keep_ptr, left_ptr, right_ptr, row_flags_ptr, column_flags_ptr,
    codes_ptr, row_scales_ptr, column_scales_ptr, x_ptr,
    matrices: tl.constexpr, long: tl.constexpr, short: tl.constexpr, is_wide: tl.constexpr, rows: tl.constexpr,
    per_matrix: tl.constexpr, rank: tl.constexpr, bits: tl.constexpr, row_bytes: tl.constexpr, owned: tl.constexpr,
):  # fmt: skip
    """Stores the decoded matrices in x if `owned` is 0, and otherwise subtracts them from x."""
    matrix, block, row, block_row, exists = locate(long, rows, per_matrix, matrices)
    row_scales = load_scale(row_scales_ptr + block * rows + block_row, exists, 1)
    row_flags = tl.load(row_flags_ptr + matrix * long + row, exists, 0).to(tl.int32)
    for first in range(0, short, tile_columns):
        column = first + tl.arange(0, tile_columns)[None, :]
        inside, at = exists & (column < short), entries(x_ptr, matrix, row, column, long, short, is_wide)
        product = low_rank(left_ptr, right_ptr, matrix, row, column, exists, long, short, rank)
        packed = tl.load(
            entries(codes_ptr, block, block_row, column % row_bytes, rows, row_bytes, is_wide), inside, 0
        )
        code = (packed.to(tl.int32) >> (column // row_bytes * bits % 8)) & ((1 << bits) - 1)
        rest = (code - ((1 << bits) - 1) / 2) * row_scales  # levels around 0: -1.5 to 1.5 for two bits
        rest *= load_scale(column_scales_ptr + block * short + column, column < short, 1)
        # An entry is 0 unless both its row and its column are flagged, and NaN if both are flagged as not finite.
        flags = row_flags & tl.load(column_flags_ptr + matrix * short + column, column < short, 0).to(
            tl.int32
        )
        if owned:
            if block // owned == tl.load(worker_ptr):  # an owner used its own blocks without quantization
                rest = tl.load(
                    entries(owned_ptr, block % owned, block_row, column, rows, short, is_wide), inside, 0.0
                )
            x = tl.load(at, inside, 0.0)
            x = tl.where(tl.load(keep_ptr) != 0, tl.where(flags > 0, x - product - rest, x), 0.0)
        else:
            x = tl.where(flags >= nonfinite, float("nan"), tl.where(flags > 0, product + rest, 0.0))
        tl.store(at, x, inside)


@triton.jit
def eliminate_rows(gram_ptr, inverse_ptr, size: tl.constexpr, padded: tl.constexpr):
    """Computes L^-1 for the Cholesky factor L of gram + shift I, by Gaussian elimination on [gram | I] in registers."""
    i, j = tl.arange(0, padded)[:, None], tl.arange(0, padded)[None, :]
    at, inside = (tl.program_id(0) * size + i) * size + j, (i < size) & (j < size)
    inverse = tl.where(i == j, 1.0, 0.0)
    gram = tl.load(gram_ptr + at, inside, 0.0) + shift * inverse
    for k in range(size):  # Triton cannot index a tile, so masked sums pick out row and column k
        row = tl.sum(tl.where(i == k, gram, 0.0), 0, keep_dims=True)
        inverse_row = tl.sum(tl.where(i == k, inverse, 0.0), 0, keep_dims=True)
        pivot = tl.maximum(tl.sum(tl.where(j == k, row, 0.0)), shift)
        multipliers = tl.sum(tl.where((j == k) & (i > k), gram, 0.0), 1, keep_dims=True) / pivot
        gram -= multipliers * row
        inverse = tl.where(i == k, inverse_row / tl.sqrt(pivot), inverse - multipliers * inverse_row)
    tl.store(inverse_ptr + at, inverse, inside)


def inverse_cholesky(gram: jax.Array, interpret: bool = False) -> jax.Array:
    """Computes `reference.inverse_cholesky` in one launch."""
    (inverse,) = _triton.call(
        eliminate_rows,
        "inverse_cholesky",
        len(gram),
        [gram],
        [(gram.size, gram.dtype)],
        constants={"size": gram.shape[1], "padded": triton.next_power_of_2(gram.shape[1])},
        num_warps=8,
        interpret=interpret,
    )
    return inverse.reshape(gram.shape)


def _launch(
    kernel: Any,
    blocks: Blocks,
    operands: list[Any],
    outputs: list[tuple[tuple[int, ...], Any]],
    interpret: bool,
    into: jax.Array | None = None,
    name: str = "",
    **constants: Any,
) -> list[jax.Array]:
    """Runs a kernel on all strips, and returns `outputs`, given as (shape, dtype). The first one overwrites `into`."""
    geometry = {x: getattr(blocks, x) for x in ("matrices", "long", "short", "is_wide", "rows", "per_matrix")}
    results = _triton.call(
        kernel,
        name or kernel.__name__,
        blocks.workers * blocks.num_owned * triton.cdiv(blocks.rows, STRIP),
        operands,
        [(math.prod(shape), dtype) for shape, dtype in outputs],
        constants=geometry | constants,
        into=None if into is None else {0: into},
        num_warps=8,
        registers=255,
        interpret=interpret,
    )
    return [x.reshape(shape) for x, (shape, _) in zip(results, outputs, strict=True)]


def project(
    grads: jax.Array,
    residual: jax.Array,
    v: jax.Array,
    u: jax.Array,
    *,
    blocks: Blocks,
    interpret: bool = False,
) -> tuple[jax.Array, ...]:
    """Adds the gradients to the residual in place, and returns the sum x, x v, x^T u, squared norms and non-finite flags."""
    r, s = max(v.shape[2], 1), u.shape[2]  # a kernel takes no empty array
    rows, strips = (len(u), blocks.long), (len(u), triton.cdiv(blocks.long, STRIP), blocks.short)
    floats = grads.shape, (*rows, r), (*strips, s), (*rows, 1)  # the shapes of x, xv, xu and squares
    x, xv, xu, squares, bad_columns = _launch(
        project_strips,
        blocks._replace(per_matrix=1, workers=1),
        [grads, codes.pad_axis(v, 2, r), u],
        [*((shape, jnp.float32) for shape in floats), (strips, jnp.int8)],
        interpret,
        into=residual,
        r=r,
        s=s,
        padded_r=max(16, triton.next_power_of_2(r)),
        padded_s=max(16, triton.next_power_of_2(s)),
    )
    xv, bad_columns = xv[..., : v.shape[2]], bad_columns.any(1)[:, None]
    return x, xv, xu.sum(1), squares.sum((1, 2)), jnp.isnan(squares), bad_columns


def encode(
    x: jax.Array,
    left: jax.Array,
    right: jax.Array,
    worker: jax.Array,
    *,
    blocks: Blocks,
    interpret: bool = False,
) -> tuple[jax.Array, ...]:
    """Quantizes the remainder x - left right^T like `reference.encode`, recomputing it in each of two passes."""
    count, strips = blocks.workers * blocks.num_owned, triton.cdiv(blocks.rows, STRIP)
    owned_shape = blocks.stored_shape(blocks.num_owned, blocks.rows, blocks.short)
    # The first pass stores this worker's blocks, and the squared norms of the rows and columns of x and the remainder.
    floats = owned_shape, (count, 2, blocks.rows, 1), (count, strips, 2, 1, blocks.short)
    owned, rows, columns = _launch(
        measure_strips,
        blocks,
        [x, left, right, worker],
        [(shape, jnp.float32) for shape in floats],
        interpret,
        rank=left.shape[2],
        owned=blocks.num_owned,
    )
    of_x, of_rest = ((rows[:, i], columns.sum(1)[:, i]) for i in range(2))
    scales = blocks.choose_scales(of_rest)
    output = blocks.stored_shape(count, blocks.rows, blocks.row_bytes), jnp.uint8
    options: dict[str, Any] = {"rank": left.shape[2], "bits": blocks.bits, "row_bytes": blocks.row_bytes}
    (packed,) = _launch(quantize_strips, blocks, [x, left, right, *scales], [output], interpret, **options)
    active = reference.active_lines(blocks.join_squares(of_x), blocks.join_squares(of_rest))
    return owned, *active, packed, *scales


def _launch_decode(operands: list[Any], x: jax.Array | None, blocks: Blocks, interpret: bool) -> jax.Array:
    """Launches `decode_strips`, which decodes into a new array, or subtracts from `x` in place if that is given."""
    output = blocks.stored_shape(blocks.matrices, blocks.long, blocks.short), jnp.float32
    options: dict[str, Any] = {
        "rank": operands[3].shape[2],  # of the left factor
        "bits": blocks.bits,
        "row_bytes": blocks.row_bytes,
    }
    name, owned = ("decode_strips", 0) if x is None else ("subtract_strips", blocks.num_owned)
    return _launch(decode_strips, blocks, operands, [output], interpret, x, name, owned=owned, **options)[0]


def decode(*arrays: jax.Array, blocks: Blocks, interpret: bool = False) -> jax.Array:
    """Computes `reference.decode`."""
    return _launch_decode([None, None, None, *arrays], None, blocks, interpret)


def subtract_sent(x: jax.Array, *arrays: jax.Array, blocks: Blocks, interpret: bool = False) -> jax.Array:
    """Computes `reference.subtract_sent` in place of `x`."""
    owned, worker, keep, *sent = arrays
    return _launch_decode([owned, worker, keep.astype(jnp.int32), *sent], x, blocks, interpret)
