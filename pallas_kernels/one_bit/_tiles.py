"""How the GPU kernels of `onebit` cut their arrays, in both languages. Everything here is static."""

import math
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from pallas_kernels.few_bits import hadamard

MIN_ROW = 256  # tensor cores multiply matrices from 16 x 16 on
SIGNS_A_WORD = 16  # `decode` writes -1, 0 and 1 in two bits
TINY = float(np.finfo(np.float32).tiny)
_SURVEYED = 8192  # entries of one program of `survey`


def sides(row: int) -> tuple[int, int]:
    """(height, width) of a row as a matrix X. Its rotation is H_height X H_width, as in `few_bits.rotated`."""
    width = 1 << (row.bit_length() - 1) // 2
    return row // width, width


def rotation(row: int) -> np.ndarray:
    """H_height in bfloat16, whose upper left corner is H_width. All programs read it, so it stays in the cache."""
    return hadamard(sides(row)[0]).astype(jnp.bfloat16)


def warps(entries: int) -> int:
    """Warps of a program that holds so many entries."""
    return max(entries // 512, 1)


def rotating_warps(row: int) -> int:
    """Warps of a program that rotates a row. Each multiplies 16 lines of the matrix; more would repeat their work."""
    return sides(row)[0] // 16


class Tiles(NamedTuple):
    """A stack of matrices in tiles of height x width entries; each has `down` x `across`, of which the last jut out."""

    matrices: int
    down: int
    across: int
    height: int
    width: int

    @property
    def programs(self) -> int:
        return math.prod(self[:3])

    @property
    def outputs(self) -> list[tuple[int, jnp.dtype]]:
        """Of each tile its sum of squares, flags of its rows, and flags of its columns unless it is part of a vector."""
        columns = self.programs * self.width if self.height > 1 else 1
        return [(self.programs, jnp.float32), (self.programs * self.height, jnp.int8), (columns, jnp.int8)]


def tiles_of(matrices: int, rows: int, columns: int) -> Tiles:
    """Tiles that are as square as the matrices allow, since their flags are written and read again."""
    tallest, widest = (1 << (n - 1).bit_length() for n in (rows, columns))
    width = min(widest, _SURVEYED // min(tallest, 64))
    height = min(tallest, _SURVEYED // width)
    return Tiles(matrices, -(-rows // height), -(-columns // width), height, width)
