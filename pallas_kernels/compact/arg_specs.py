"""Defines calls of `index_rows` and `mask_rows` on realistic shapes, for tests and benchmarks."""

import jax
import jax.numpy as jnp

from pallas_kernels._arg_specs import LEAVES, Call

INDEX_ROWS = {name: Call((leaf.words(),), leaf.cut("size", "k", "block")) for name, leaf in LEAVES.items()}
MASK_ROWS = {
    name: Call((jax.ShapeDtypeStruct((leaf.rows.count, leaf.rows.k), jnp.uint16),), leaf.cut("size", "block"))
    for name, leaf in LEAVES.items()
}
