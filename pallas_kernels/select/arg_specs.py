"""Defines calls of `select_rows` on realistic shapes, for entire leaves and for one of eight workers' windows."""

import jax
import jax.numpy as jnp

from pallas_kernels._arg_specs import LEAVES, Call, Leaf


def _window_args(leaf: Leaf, workers: int = 8) -> Call:
    owned = -(-leaf.rows.count // workers)
    arrays = leaf.entries(), jax.ShapeDtypeStruct((owned,), jnp.int32), jax.ShapeDtypeStruct((), jnp.int32)
    return Call(arrays, leaf.cut("block") | {"num_rows": owned})


SELECT_ROWS = {
    name: Call((leaf.entries(),), leaf.cut("k", "k_last", "block")) for name, leaf in LEAVES.items()
}
# The arrays are x, k and first_row.
SELECT_WINDOW = {name: _window_args(LEAVES[name]) for name in ("mlp_10", "odd_tail", "odd_tail_bfloat16")}
