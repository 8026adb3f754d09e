"""Defines calls of the passes of `compress` on llama500m's matrices, and on some that no tile divides."""

import jax
import jax.numpy as jnp
from jax import ShapeDtypeStruct as Like

from pallas_kernels._arg_specs import Call
from pallas_kernels._compress.blocks import Blocks

# Name -> the blocks, and the ranks of both bases.
_CASES = {
    "mlp": (Blocks(4, 4096, 1536, is_wide=True, per_matrix=2, workers=8, bits=2), 32, 48),
    "embedding": (Blocks(1, 32000, 1536, is_wide=False, per_matrix=8, workers=8, bits=1), 32, 48),
    "odd_tail": (Blocks(1, 263, 37, is_wide=True, per_matrix=2, workers=3, bits=2), 2, 4),
    "narrow": (Blocks(3, 70, 16, is_wide=False, per_matrix=1, workers=2, bits=4), 2, 2),
}


def _calls(blocks: Blocks, r: int, s: int) -> list[Call]:
    def floats(*shape: int) -> Like:
        return Like(shape, "float32")

    count, long, short, total = blocks.matrices, blocks.long, blocks.short, blocks.workers * blocks.num_owned
    x, worker = floats(*blocks.stored_shape(count, long, short)), Like((), "int32")
    owned = floats(*blocks.stored_shape(blocks.num_owned, blocks.rows, short))
    factors = floats(count, long, r + s), floats(count, short, r + s)
    flags = (count, long, 1), (count, 1, short)
    quantized = (
        blocks.stored_shape(total, blocks.rows, blocks.row_bytes),
        (total, blocks.rows, 1),
        (total, 1, short),
    )
    message = *factors, *(Like(shape, "uint8") for shape in (*flags, *quantized))
    arguments = [
        (x, x, floats(count, short, r), floats(count, long, s)),  # project
        (x, *factors, worker),  # encode
        message,  # decode
        (x, owned, worker, Like((), bool), *message),  # subtract_sent
    ]
    return [Call(arrays, {"blocks": blocks}) for arrays in arguments]


PROJECT, ENCODE, DECODE, SUBTRACT_SENT = (
    {name: _calls(*x)[i] for name, x in _CASES.items()} for i in range(4)
)
INVERSE_CHOLESKY = {name: Call((Like((8, s, s), "float32"),), {}) for name, (_, _, s) in _CASES.items()}


def random_inputs(call: Call, key: jax.Array) -> tuple[jax.Array, ...]:
    """Draws a pass's arrays. Floats are small integers, so that no rounding error can change a code."""
    byte_ranges = iter([(0, 4), (0, 4), (0, 256), (124, 132), (124, 132)])  # of flags, codes and scales

    def draw(key: jax.Array, like: Like) -> jax.Array:
        if not like.shape:
            return jnp.ones((), like.dtype)
        low, high = next(byte_ranges) if like.dtype == jnp.uint8 else (-1, 2)
        return jax.random.randint(key, like.shape, low, high).astype(like.dtype)

    return tuple(map(draw, jax.random.split(key, len(call.arrays)), call.arrays, strict=True))


def random_gram(call: Call, key: jax.Array) -> tuple[jax.Array]:
    x = jax.random.normal(key, (*call.arrays[0].shape[:2], 1024)) / 32
    return (x @ x.mT,)
