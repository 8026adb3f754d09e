"""Defines calls of the passes in `gpu.py` on realistic shapes, for tests and benchmarks."""

import jax.numpy as jnp
from jax import ShapeDtypeStruct as Like

from pallas_kernels._arg_specs import Call, Leaf

WORKERS = 8
# llama500m's leaves, then shapes that no row divides.
LEAVES = {
    "mlp": Leaf((16, 4096, 1536), 1.0),
    "attention_bfloat16_25": Leaf((16, 1536, 768), 0.25, "bfloat16"),
    "odd_tail": Leaf((1000, 37), 0.25),
    "vector_one_word": Leaf((4097,), 1 / 128),
    "short_rows": Leaf((3, 41, 37), 0.5, block=256),
    "long_rows": Leaf((9001, 3), 1.0, block=8192),
}
_COUNT = Like((), jnp.int32)
_SCALARS = Like((), jnp.float32), Like((), jnp.float32), _COUNT, Like((), bool)


def _message_struct(leaf: Leaf, *rows: int) -> Like:
    return Like((*rows, leaf.rows.k // 32 + 1), jnp.uint32)


def _encode_arg_specs(leaf: Leaf) -> Call:
    return Call((Like((leaf.rows.count, leaf.block), jnp.float32), leaf.entries(), *_SCALARS), leaf.cut("k"))


def _combine_call(leaf: Leaf) -> Call:
    """Describes a call of `combine` for an owner that has as many rows as this leaf."""
    rows = leaf.rows.count
    return Call((Like((rows, leaf.block), jnp.float32), _message_struct(leaf, WORKERS, rows), *_SCALARS), {})


SURVEY = {name: Call((leaf.entries(),), {}) for name, leaf in LEAVES.items()}
ENCODE = {name: _encode_arg_specs(leaf) for name, leaf in LEAVES.items()}
COMBINE = {name: _combine_call(leaf) for name, leaf in LEAVES.items()}
DECODE = {
    name: Call((_message_struct(x, x.rows.count), _COUNT), {"row": x.block}) for name, x in LEAVES.items()
}
