"""Defines calls of `select_rows` on realistic shapes, for tests and benchmarks."""

from pallas_kernels._arg_specs import LEAVES, Call

SELECT_ROWS = {
    name: Call((leaf.entries(),), leaf.cut("k", "k_last", "block")) for name, leaf in LEAVES.items()
}
