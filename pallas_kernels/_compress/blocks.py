"""Cuts matrices into blocks of rows, and quantizes each block with one scale per row and one per column."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize, materialize_on_cpu
from pallas_kernels._compress.codes import (
    decode_scale,
    encode_scale,
    inverse_scale,
    pack_codes,
    pad_axis,
    unpack_codes,
)

Lines = tuple[jax.Array, jax.Array]  # one value for each row, (..., m, 1), and for each column, (..., 1, n)

# Bits -> the step size for entries with a root mean square of 1. The first two minimize the squared error of Gaussian
# entries. A larger step would be unbiased, but would inflate Adam's second moment. The last leaves room for heavy tails.
STEPS = {1: 1.596, 2: 0.996, 4: 0.45}

# At a GPU's default precision the parts would not add up to the matrix.
dot = functools.partial(jnp.matmul, precision="highest")


def transposed_dot(narrow: jax.Array, x: jax.Array) -> jax.Array:
    """Returns narrow^T x. XLA would fold a transposition into the product, which then takes a slow path on a CPU."""
    return materialize(dot(materialize_on_cpu(narrow.mT), x))


def width_of(short: int) -> int:
    """Returns a row's length, padded so that its codes fill entire bytes."""
    return -(-short // 8) * 8


class Quantized(NamedTuple):
    """Holds quantized blocks in uint8. An entry's step size is the product of its row's and its column's scale."""

    codes: jax.Array  # (..., rows, row_bytes), or transposed like the blocks
    row_scales: jax.Array  # (..., rows, 1)
    column_scales: jax.Array  # (..., 1, short)


class Blocks(NamedTuple):
    """Describes how matrices of shape (`long`, `short`) are cut into blocks, which are sharded over their owners.

    Attributes:
      is_wide: whether matrices and blocks are stored transposed. Arrays with a few numbers for each row never are.
      bits: of a quantized entry.
    """

    matrices: int
    long: int
    short: int
    is_wide: bool
    per_matrix: int
    workers: int
    bits: int

    @property
    def rows(self) -> int:
        return -(-self.long // self.per_matrix)

    @property
    def row_bytes(self) -> int:
        return width_of(self.short) * self.bits // 8

    @property
    def num_used(self) -> int:
        """Returns the number of blocks that are not padding."""
        return self.matrices * self.per_matrix

    @property
    def num_owned(self) -> int:
        return -(-self.num_used // self.workers)

    @property
    def short_axis(self) -> int:
        return -2 if self.is_wide else -1

    def stored_shape(self, count: int, rows: int, columns: int) -> tuple[int, int, int]:
        return (count, columns, rows) if self.is_wide else (count, rows, columns)

    def orient(self, x: jax.Array) -> jax.Array:
        """Converts between (..., long, short) and the stored orientation."""
        return x.mT if self.is_wide else x

    def product(self, left: jax.Array, right: jax.Array) -> jax.Array:
        """Returns left right^T in the stored orientation."""
        return dot(right, left.mT) if self.is_wide else dot(left, right.mT)

    def project(self, x: jax.Array, v: jax.Array, u: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns x v and x^T u for `x` in the stored orientation."""
        left, right = (v, u) if self.is_wide else (u, v)
        first, second = dot(x, right), transposed_dot(left, x).mT
        return (second, first) if self.is_wide else (first, second)

    def split_rows(self, x: jax.Array, axis: int = 1) -> jax.Array:
        """Cuts (matrices, long, n) into (workers * owned, rows, n), padded with zeros. `axis` is that of the rows."""
        shape = (*x.shape[:axis], self.per_matrix, self.rows, *x.shape[axis + 1 :])
        x = pad_axis(x, axis, self.per_matrix * self.rows).reshape(shape).swapaxes(1, axis)
        return pad_axis(lax.collapse(x, 0, 2), 0, self.workers * self.num_owned)

    def join_rows(self, x: jax.Array, axis: int = 1) -> jax.Array:
        """Inverts `split_rows`."""
        x = x[: self.num_used].reshape(self.matrices, self.per_matrix, *x.shape[1:]).swapaxes(1, axis)
        return lax.slice_in_dim(lax.collapse(x, axis, axis + 2), 0, self.long, axis=axis)

    def split(self, matrices: jax.Array) -> jax.Array:
        return self.split_rows(matrices, 2 if self.is_wide else 1)

    def join(self, blocks: jax.Array) -> jax.Array:
        return self.join_rows(blocks, 2 if self.is_wide else 1)

    def reduce_lines(self, x: jax.Array, reduce: Callable[..., jax.Array] = jnp.sum) -> Lines:
        """Reduces each row and each column of matrices or blocks."""
        return reduce(x, self.short_axis)[..., None], reduce(x, -3 - self.short_axis)[..., None, :]

    def line_squares(self, x: jax.Array) -> Lines:
        """Returns the squared norms of the rows and of the columns."""
        same = lax.optimization_barrier(x)  # or XLA would store the squares in order to share them
        return self.reduce_lines(x * x)[0], self.reduce_lines(same * same)[1]

    def join_squares(self, squares: Lines) -> Lines:
        """Turns the `line_squares` of blocks into those of their matrices."""
        rows, columns = squares
        return self.join_rows(rows), columns[: self.num_used].reshape(self.matrices, -1, 1, self.short).sum(1)

    def choose_scales(self, squares: Lines) -> Lines:
        """Returns the scales of blocks from their `line_squares`, by Adafactor's rank-1 estimate of the squared entries.

        With the squared norms R of rows and C of columns, an entry's step is STEPS * sqrt(R_i C_j / sum(C)). It is the
        product of its row's scale and its column's. `encode_scale` takes the square root.
        """
        row_squares, column_squares = squares
        column_scales = encode_scale(column_squares / self.rows)
        # The sum is that of the rounded scales, so that the rows' scales make up for their rounding.
        total = jnp.square(decode_scale(column_scales)).sum(-1, keepdims=True)
        row_scales = encode_scale(STEPS[self.bits] ** 2 * row_squares / jnp.where(total > 0, total, jnp.inf))
        return row_scales, column_scales

    def quantize(self, x: jax.Array, squares: Lines) -> Quantized:
        """Quantizes float32 blocks to 2^bits uniform levels that are symmetric around 0, given their `line_squares`."""
        scales, half = self.choose_scales(squares), 2 ** (self.bits - 1)
        rows, columns = (inverse_scale(self.orient(scale)) for scale in scales)
        codes = jnp.clip(jnp.floor(x * columns * rows), -half, half - 1) + half
        codes = pad_axis(codes, self.short_axis, width_of(self.short))
        return Quantized(materialize_on_cpu(pack_codes(codes, self.bits, self.short_axis)), *scales)

    def dequantize(self, x: Quantized) -> jax.Array:
        """Maps each code to the middle of its bin."""
        rows, columns = (decode_scale(self.orient(scale)) for scale in x[1:])
        codes = materialize_on_cpu(unpack_codes(x.codes, self.bits, self.short_axis))
        codes = lax.slice_in_dim(codes, 0, self.short, axis=self.short_axis)
        return (codes.astype(jnp.float32) - (2**self.bits - 1) / 2) * rows * columns
