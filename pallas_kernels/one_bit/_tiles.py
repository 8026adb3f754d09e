"""Chooses the static tile sizes of `onebit`'s Triton kernels."""

import math
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from _scape_common.codecs.few_bits import hadamard

MIN_ROW = 256  # tensor cores multiply matrices from 16 x 16 on
ENTRIES_A_THREAD = 16  # in the kernels that do not rotate
SIGNS_A_WORD = 16  # `decode` writes -1, 0 and 1 in two bits
TINY = float(np.finfo(np.float32).tiny)
_SURVEYED = 8192  # entries of one program of `survey`


def sides(row: int) -> tuple[int, int]:
    """Returns the (height, width) of a row as a matrix X, whose rotation is H_height X H_width."""
    width = 1 << (row.bit_length() - 1) // 2
    return row // width, width


def rotation(row: int) -> np.ndarray:
    """Returns the bfloat16 Hadamard matrix H_height, whose upper left corner is H_width."""
    return hadamard(sides(row)[0]).astype(jnp.bfloat16)


def rotating_warps(row: int) -> int:
    """Returns the number of warps that rotate a row. Each multiplies 16 lines, and more would repeat their work."""
    return sides(row)[0] // 16


class Tiles(NamedTuple):
    """Covers each matrix of a stack with `down` x `across` tiles of height x width, of which the last may be partial."""

    matrices: int
    down: int
    across: int
    height: int
    width: int

    @property
    def programs(self) -> int:
        """Returns the number of programs in the kernel's grid, one for each tile."""
        return math.prod(self[:3])

    @property
    def outputs(self) -> list[tuple[int, Any]]:
        """Returns the sizes and dtypes of the per-tile outputs: sums of squares, row flags and column flags."""
        columns = self.programs * self.width if self.height > 1 else 1
        return [(self.programs, jnp.float32), (self.programs * self.height, jnp.int8), (columns, jnp.int8)]


def tiles_of(matrices: int, rows: int, columns: int) -> Tiles:
    """Chooses tiles that are as square as the matrices allow, which minimizes the traffic for their flags."""
    tallest, widest = (1 << (n - 1).bit_length() for n in (rows, columns))
    width = min(widest, _SURVEYED // min(tallest, 64))
    height = min(tallest, _SURVEYED // width)
    return Tiles(matrices, -(-rows // height), -(-columns // width), height, width)
