"""Defines calls of `apply_pass` on realistic shapes, for tests and benchmarks."""

import jax
import jax.numpy as jnp

from pallas_kernels._arg_specs import LEAVES, Call, Leaf
from pallas_kernels.apply_pass.reference import NUM_SCALARS


def _make_call_spec(leaf: Leaf, **options: object) -> Call:
    total = jax.ShapeDtypeStruct((leaf.rows.kept,), jnp.float32)
    arrays = (
        leaf.entries(),
        jax.ShapeDtypeStruct(leaf.shape, jnp.float32),
        leaf.entries(),
        leaf.words(),
        leaf.words(),
        total,
        jax.ShapeDtypeStruct((NUM_SCALARS,), jnp.float32),
    )
    return Call(arrays, leaf.cut("k", "k_last", "block") | options)


APPLY_PASS = {name: _make_call_spec(leaf) for name, leaf in LEAVES.items()} | {
    "literal": _make_call_spec(LEAVES["mlp_10"], bias_correction="none", clip_all=False),
    "momentum": _make_call_spec(LEAVES["odd_tail"], bias_correction="momentum"),
    "update": _make_call_spec(LEAVES["mlp_1"], update_dtype=jnp.float32),
    "bfloat16_update": _make_call_spec(LEAVES["odd_tail_bfloat16"], update_dtype=jnp.bfloat16),
}
