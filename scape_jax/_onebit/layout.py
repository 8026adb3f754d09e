"""Partitions leaves into rows for `onebit`, assigns the rows to workers, and counts the bytes sent."""

from collections.abc import Callable, Sequence
from typing import Any

from _scape_common.checks import check_integer
from _scape_common.codecs import touched
from _scape_common.typing import Params, PyTree
from scape_jax._core.checks import check_density
from scape_jax._core.density import DensityLevels
from scape_jax._core.layout import BLOCK_SIZE, LeafLayout, leaf_layouts
from scape_jax._core.wire import WireBytes, scatter_gather_method_bytes


def period_levels(density: Any, block_size: int, warmup_steps: int) -> DensityLevels:
    """Returns the warm-up levels 1, 2, 4, ..., 1/d of the period with which each entry is sent.

    Raises:
      ValueError: block_size is not a power of two from 32 on, or density not one from 1 down to 32 entries of a row.
    """
    check_integer("block_size", block_size, 32, "Typical: 4096.")
    check_density(density)
    check_integer("density_warmup_steps", warmup_steps, 0, "0 disables the warm-up.")
    if block_size & (block_size - 1):
        raise ValueError(f"block_size must be a power of two, got {block_size}. Typical: 4096.")
    levels = tuple(1 << i for i in range((block_size // 32).bit_length()))
    if 1 / density not in levels:
        densities = " or ".join(f"{1 / period:g}" for period in levels)
        raise ValueError(
            f"density must be {densities} (32 entries of a row of {block_size}), got {density}. Use one of these, a larger "
            "block_size for smaller ones, or scape, which takes any density."
        )
    return DensityLevels(levels[: levels.index(round(1 / density)) + 1], warmup_steps)


def quantized_layouts(
    tree: PyTree, block_size: int, dense: Callable[[str], bool] | None
) -> tuple[list[LeafLayout], Any]:
    """Returns leaf layouts in which `sparse` marks the leaves that are quantized to one bit, at any density."""
    return leaf_layouts(tree, density=0.5, block_size=block_size, dense=dense, by_name=True)


def rows_per_worker(layouts: Sequence[LeafLayout], num_workers: int) -> int:
    """Returns how many of all leaves' rows each worker owns, including padding."""
    return -(-sum(layout.rows for layout in layouts if layout.sparse) // num_workers)


def sent_bytes(
    params: Params,
    num_workers: int,
    step: int | None = None,
    *,
    density: float = 1.0,
    block_size: int = BLOCK_SIZE,
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int = 0,
) -> WireBytes:
    """Counts the bytes of an `onebit` step: signs, scales and flags in both directions, and the dense all-reduce."""
    row = block_size
    levels = period_levels(density, row, density_warmup_steps)
    period = levels.levels[levels.last if step is None else levels.index_after(step - 1)]
    layouts, _ = quantized_layouts(params, row, dense)
    num_dense = sum(lay.size for lay in layouts if not lay.sparse)
    num_quantized = sum(lay.size for lay in layouts if lay.sparse)
    rows = rows_per_worker(layouts, num_workers)
    shapes = [lay.shape for lay in layouts if lay.sparse]
    flag_bytes = 4 * touched.num_words(shapes, num_workers)
    # A row is sent as one bit for each entry whose turn it is, and one 4-byte word with its scale.
    to_owner = rows * (row // period // 8 + 4) + flag_bytes
    return scatter_gather_method_bytes(
        params, num_workers, num_quantized / period + num_dense, to_owner, to_owner, num_dense
    )
