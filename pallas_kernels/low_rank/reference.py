"""Legacy: implements the low-rank split and join in plain JAX, for stacks (K, long, short) of K matrices."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels._compress.blocks import dot, width_of
from pallas_kernels.compact import materialize
from pallas_kernels.few_bits import hadamard

BLOCK = 16  # entries that are rotated together, or half as many if a row has no multiple of them


class Coded(NamedTuple):
    """Holds quantized rows as uint8 codes (..., n bits / 8) times float32 steps (..., 1), plus optional exact values."""

    codes: jax.Array
    steps: jax.Array
    plus: jax.Array | None = None

    def numbers(self, bits: int) -> jax.Array:
        """Dequantizes the rows, mapping each code to the middle of its bin."""
        axis = self.codes.ndim - 1
        shifts = lax.broadcasted_iota(jnp.uint8, (*self.codes.shape[:-1], 8 // bits, 1), axis) * np.uint8(
            bits
        )
        levels = ((self.codes[..., None, :] >> shifts) & np.uint8(2**bits - 1)).astype(jnp.float32)
        found = lax.collapse(levels - (2**bits - 1) / 2, axis) * self.steps
        return found if self.plus is None else self.plus + found


def turn(width: int) -> np.ndarray:
    """Returns the self-inverse Hadamard matrix that rotates blocks of adjacent entries in a row."""
    block = math.gcd(width, BLOCK)
    return hadamard(block) / np.float32(math.sqrt(block))


def rotated(x: jax.Array) -> jax.Array:
    """Applies a blockwise Hadamard rotation to each row, which makes its entries nearly Gaussian."""
    matrix = turn(x.shape[-1])
    return dot(x.reshape(-1, len(matrix)), matrix).reshape(x.shape)


def split(x: jax.Array, left: jax.Array, right: jax.Array, sizes: jax.Array) -> tuple[jax.Array, ...]:
    """Computes the rotated remainder and the nonzero flags, as `split_tiles` describes."""
    rest, short = (x - dot(left, right.mT)) * (1 / sizes), x.shape[2]
    return rotated(jnp.pad(rest, ((0, 0), (0, 0), (0, width_of(short) - short)))), x.any(2), x.any(1)


def join(
    left: jax.Array, right: jax.Array, sizes: jax.Array, *arrays: Any, bits: int
) -> tuple[jax.Array, ...]:
    """Reconstructs matrices from their low-rank factors and quantized remainder, as `join_tiles` describes."""
    rows, columns = materialize([x.astype(jnp.float32) for x in arrays[:2]])
    natural = rotated(Coded(*arrays[2:]).numbers(bits))[..., : sizes.shape[2]] * sizes
    x = jnp.where(rows[:, :, None] * columns[:, None, :] > 0, dot(left, right.mT) + natural, 0.0)
    return x, jnp.square(x).sum((1, 2)), jnp.square(natural).sum(1)
