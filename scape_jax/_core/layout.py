"""Partitions each parameter into rows for blockwise top-k, and assigns each row to the worker that selects in it.

Source: SCAPE (arXiv 2607.01678), Algorithm 1, `refresh`; the blockwise variant is ours (docs/algorithms.md, "Rows").

A leaf of N entries is read as R rows of B consecutive entries; the last row may be short. Exactly max(1, round(d * B))
entries are kept in each row, so every count below is static. Worker n owns rows n*R_w .. (n+1)*R_w, R_w = ceil(R / W).
`selection="leaf"` is the same with one row per worker.
"""

import dataclasses
import math
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common._compat import warn
from _scape_common.adapters.flatten import nnx
from _scape_common.arrays.trees import named_leaves, path_name
from _scape_common.typing import PyTree, Shaped

BLOCK_SIZE = 4096
DENSITY = 0.1
INDEX16_MAX_ROW = 1 << 16

_MAX_LAYERS = 128  # of stacked norm scales or biases
_DENSE_NAME = re.compile(r"(^|[/_.])(bias|scale|norm\w*|\w*norm)($|[/_.])", re.IGNORECASE)


def is_norm_or_bias(path: str, shape: tuple[int, ...]) -> bool:
    """Returns whether a leaf holds norm scales or biases.

    Those of stacked layers have the shape of a thin matrix, such as LoRA's. Only their name tells them apart.
    """
    return min(shape[-2:], default=0) <= _MAX_LAYERS and "kernel" not in path and has_norm_in_path(path)


def has_norm_in_path(path: str) -> bool:
    """Returns whether a leaf or any module around it is named like a norm or a bias."""
    return bool(_DENSE_NAME.search(path))


def goes_by_name(tree: PyTree) -> bool:
    """Returns whether every leaf with a norm in its path must count as one, whatever its own name and shape.

    flax.nnx stores no placeholder for a buffer that a dense leaf lacks, so states of earlier releases would not restore.
    """
    return nnx() is not None and isinstance(tree, nnx().State)


def warn_if_dense_by_name(method: str, params: PyTree, dense: Callable[[str], bool] | None = None) -> None:
    """Warns of the matrices that a method treats as norms only because it goes by their path."""
    names = []
    for name, x in named_leaves(params):
        is_misnamed = has_norm_in_path(name) and not is_norm_or_bias(name, jnp.shape(x)) and jnp.ndim(x) > 1
        if is_misnamed and not (dense and dense(name)):
            names.append(name)
    if names:
        warn(
            f"{method} treats {len(names)} matrices like norm scales, such as {names[0]!r}, since a part of their path is "
            "named like a norm or a bias. They are neither compressed nor whitened. Rename that module to change this."
        )


def num_kept_entries(length: int, density: float) -> int:
    """Returns how many entries top-k keeps in a row of `length` entries."""
    return max(1, int(np.floor(density * length + 0.5)))


class Kept(NamedTuple):
    """Counts the entries that a leaf keeps."""

    per_row: int
    in_last_row: int
    total: int


@dataclasses.dataclass(frozen=True)
class LeafLayout:
    """Describes statically how one leaf is partitioned into rows."""

    path: str
    shape: tuple[int, ...]
    sparse: bool
    row: int = 0  # B, entries of a full row, a multiple of 32
    num_workers: int = 1

    @property
    def size(self) -> int:
        return int(np.prod(self.shape, dtype=np.int64))

    @property
    def rows(self) -> int:
        return -(-self.size // self.row)

    @property
    def last_row(self) -> int:
        return self.size - (self.rows - 1) * self.row

    @property
    def row_words(self) -> int:
        return self.row // 32

    @property
    def mask_words(self) -> int:
        return -(-self.size // 32)

    @property
    def owned_rows(self) -> int:
        return -(-self.rows // self.num_workers)

    @property
    def owned_entries(self) -> int:
        return self.owned_rows * self.row

    def count_kept(self, density: float) -> Kept:
        """Returns how many entries are kept at this density."""
        k, last = num_kept_entries(self.row, density), num_kept_entries(self.last_row, density)
        if self.rows == 1:
            k = last
        return Kept(k, last, (self.rows - 1) * k + last)


def check_real(name: str, leaf: Shaped) -> None:
    """Raises TypeError unless `leaf` is a real floating-point array; `name` is its path."""
    dtype = jnp.result_type(leaf)
    if not jnp.issubdtype(dtype, jnp.floating):
        raise TypeError(
            f"every parameter must be a real floating-point array, got {name!r} of dtype {dtype}. "
            "Keep it outside the trainable part, which wrt= of make_train_step names, or give it to optax.set_to_zero by "
            "optax.partition."
        )


def check_int32_indexable(name: str, entries: int) -> None:
    """Raises ValueError if the indices of a leaf with this many entries, including padding, do not fit into int32."""
    if entries >= 1 << 31:
        raise ValueError(
            f"a leaf must have fewer than 2**31 entries on each device, with the padding of its rows, got {entries} for "
            f"{name!r}. Shard it over an axis inside the workers, or split it into several arrays."
        )


def leaf_layouts(
    tree: PyTree,
    *,
    density: float,
    block_size: int,
    selection: str = "block",
    dense: Callable[[str], bool] | None = None,
    num_workers: int = 1,
    by_name: bool = False,
) -> tuple[list[LeafLayout], Any]:
    """Returns the row layout of every leaf, in tree order, and the tree's structure.

    Dense are scalars, vectors, leaves named as norm scales or biases, leaves smaller than one block, and leaves whose
    path `dense` returns True for. With `by_name`, so is every leaf with a norm anywhere in its path.

    Raises:
      TypeError: a leaf is not a real floating-point array; names its path.
    """
    flat, treedef = jax.tree_util.tree_flatten_with_path(tree)
    layouts = []
    for path, leaf in flat:
        name = path_name(path)
        check_real(name, leaf)
        shape = tuple(jnp.shape(leaf))
        size = int(np.prod(shape, dtype=np.int64))
        is_dense_by_name = has_norm_in_path(name) if by_name else is_norm_or_bias(name, shape)
        is_large_matrix = len(shape) > 1 and size >= block_size
        sparse = density < 1 and is_large_matrix and not is_dense_by_name and not (dense and dense(name))
        if sparse:
            check_int32_indexable(name, size + block_size * num_workers)
        # By leaf, each worker's share is one row, of whole mask words.
        row = 32 * math.ceil(size / (32 * num_workers)) if selection == "leaf" else block_size
        layouts.append(LeafLayout(name, shape, sparse, row if sparse else 0, num_workers))
    return layouts, treedef


def group_leaves(layouts: Sequence[LeafLayout], sizes: Sequence[int]) -> list[list[int]]:
    """Groups the indices of adjacent leaves to process together, which saves compile time and small operations.

    Rows of one group have one length. By the entries in `sizes` a group is no larger than the largest leaf, or than 4 MB.
    """
    groups: list[list[int]] = []
    max_size, group_size = max([1 << 20, *sizes]), 0
    for i, layout in enumerate(layouts):
        if not groups or layout.row != layouts[i - 1].row or group_size + sizes[i] > max_size:
            groups.append([])
            group_size = 0
        groups[-1].append(i)
        group_size += sizes[i]
    return groups


def owned_shard(x: jax.Array, layout: LeafLayout, worker: jax.Array, unit: int = 1) -> jax.Array:
    """Slices a worker's zero-padded shard from a flat leaf, or from packed words of `unit` entries each."""
    x, size = x.reshape(-1), layout.owned_entries // unit
    total = size * layout.num_workers
    x = jnp.pad(x, (0, total - x.shape[0])) if x.shape[0] < total else x
    return jax.lax.dynamic_slice(x, (worker * size,), (size,))
