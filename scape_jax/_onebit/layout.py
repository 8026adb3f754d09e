"""How `onebit` cuts leaves into rows, which worker owns them, and which part of a row travels in how many bytes."""

from collections.abc import Callable, Sequence
from typing import Any

from pallas_kernels import touched
from scape_jax._core.checks import check_density, check_whole_number
from scape_jax._core.density import DensityLevels
from scape_jax._core.layout import BLOCK_SIZE, LeafLayout, leaf_layouts
from scape_jax._core.wire import WireBytes, bytes_of, owners_bytes

REVISION = 2


def turn_levels(density: Any, block_size: int, warmup_steps: int) -> DensityLevels:
    """Levels 1, 2, 4, ..., 1/d: after how many steps each entry is sent again.

    Raises:
      ValueError: block_size is not a power of two from 32 on, or density not one from 1 down to 32 entries of a row.
    """
    check_whole_number("block_size", block_size, 32, "Typical: 4096.")
    check_density(density)
    check_whole_number("density_warmup_steps", warmup_steps, 0, "0 disables the warm-up.")
    if block_size & (block_size - 1):
        raise ValueError(f"block_size must be a power of two, got {block_size}. Typical: 4096.")
    levels = tuple(1 << i for i in range((block_size // 32).bit_length()))
    if 1 / density not in levels:
        densities = " or ".join(f"{1 / turns:g}" for turns in levels)
        raise ValueError(
            f"density must be {densities} (32 entries of a row of {block_size}), got {density}. Use one of these, a larger "
            "block_size for smaller ones, or scape, which takes any density."
        )
    return DensityLevels(levels[: levels.index(round(1 / density)) + 1], warmup_steps)


def layouts_in_bits(
    tree: Any, block_size: int, dense: Callable[[str], bool] | None
) -> tuple[list[LeafLayout], Any]:
    """`leaf_layouts` whose sparse leaves are those that travel in bits, whatever the density."""
    return leaf_layouts(tree, density=0.5, block_size=block_size, dense=dense)


def rows_of_owner(layouts: Sequence[LeafLayout], num_workers: int) -> int:
    """Rows that each worker owns of those of all leaves, dealt in order; the last ones may be filling."""
    return -(-sum(layout.rows for layout in layouts if layout.sparse) // num_workers)


@bytes_of("onebit")
def _bytes(
    params: Any,
    num_workers: int,
    step: int | None,
    *,
    density: float = 1.0,
    block_size: int = BLOCK_SIZE,
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int = 0,
    revision: int = REVISION,
) -> WireBytes:
    """Signs and a scale of each row to the owners, and signs from them, both with a bit for each row and column of a matrix;
    the other leaves in an all-reduce.
    """
    row = block_size
    levels = turn_levels(density, row, density_warmup_steps)
    turns = levels.levels[levels.last if step is None else levels.index_after(step - 1)]
    layouts, _ = layouts_in_bits(params, row, dense)
    whole = sum(lay.size for lay in layouts if not lay.sparse)
    in_bits = sum(lay.size for lay in layouts if lay.sparse)
    rows = rows_of_owner(layouts, num_workers)
    shapes = [lay.shape for lay in layouts if lay.sparse]
    moves = 4 * touched.num_words(shapes, num_workers) if revision > 1 else 0
    to_owner = rows * (row // turns // 8 + 4) + moves
    signs = to_owner if revision > 1 else rows * row // turns // 8
    return owners_bytes(params, num_workers, in_bits / turns + whole, to_owner, signs, whole)
