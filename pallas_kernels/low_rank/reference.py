"""The two passes in plain JAX. Arrays are (K, long, short) or the like, for K matrices of one shape."""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels.compact import materialize
from pallas_kernels.few_bits import hadamard

BLOCK = 16  # entries that are rotated together, or half as many if a row has no multiple of them

# At a GPU's default precision the parts would not add up to the matrix.
dot = functools.partial(jnp.matmul, precision="highest")


class Coded(NamedTuple):
    """Rows of n numbers: uint8 (..., n bits / 8) codes times float32 (..., 1) steps, plus float32 (..., n) if given."""

    codes: jax.Array
    steps: jax.Array
    plus: jax.Array | None = None

    def numbers(self, bits: int) -> jax.Array:
        """A code stands for the middle of its step. The numbers of a byte lie far apart in the row."""
        axis = self.codes.ndim - 1
        shifts = lax.broadcasted_iota(jnp.uint8, (*self.codes.shape[:-1], 8 // bits, 1), axis) * np.uint8(
            bits
        )
        levels = ((self.codes[..., None, :] >> shifts) & np.uint8(2**bits - 1)).astype(jnp.float32)
        found = lax.collapse(levels - (2**bits - 1) / 2, axis) * self.steps
        return found if self.plus is None else self.plus + found


def width_of(short: int) -> int:
    """Of a row with its filling, so that it has whole bytes."""
    return -(-short // 8) * 8


def turn(width: int) -> np.ndarray:
    """The rotation of neighbours in a row, which is its own inverse."""
    block = math.gcd(width, BLOCK)
    return hadamard(block) / np.float32(math.sqrt(block))


def rotated(x: jax.Array) -> jax.Array:
    """Mixes neighbours in a row, so that they lie on a bell curve."""
    matrix = turn(x.shape[-1])
    return dot(x.reshape(-1, len(matrix)), matrix).reshape(x.shape)


def split(x: jax.Array, left: jax.Array, right: jax.Array, sizes: jax.Array) -> tuple[jax.Array, ...]:
    """See `split_tiles`."""
    rest, short = (x - dot(left, right.mT)) * (1 / sizes), x.shape[2]
    return rotated(jnp.pad(rest, ((0, 0), (0, 0), (0, width_of(short) - short)))), x.any(2), x.any(1)


def join(
    left: jax.Array, right: jax.Array, sizes: jax.Array, *arrays: Any, bits: int
) -> tuple[jax.Array, ...]:
    """See `join_tiles`."""
    rows, columns = materialize([x.astype(jnp.float32) for x in arrays[:2]])
    natural = rotated(Coded(*arrays[2:]).numbers(bits))[..., : sizes.shape[2]] * sizes
    x = jnp.where(rows[:, :, None] * columns[:, None, :] > 0, dot(left, right.mT) + natural, 0.0)
    return x, jnp.square(x).sum((1, 2)), jnp.square(natural).sum(1)
