"""Converts a bit mask with a fixed number of set bits per row to the list of its entries, and back.

The functions of `reference.py` are plain JAX; `index_rows` and `mask_rows` are kernels on a GPU.
"""

from _scape_common.arrays.finite import is_computed
from pallas_kernels.compact._rows_ops import index_rows, mask_rows
from pallas_kernels.compact.reference import (
    cumsum_rows,
    in_turn,
    is_scattered,
    mask_from_indices,
    put_kept,
    row_indices,
    word_starts,
)

__all__ = [
    "cumsum_rows",
    "in_turn",
    "index_rows",
    "is_computed",
    "is_scattered",
    "mask_from_indices",
    "mask_rows",
    "put_kept",
    "row_indices",
    "word_starts",
]
