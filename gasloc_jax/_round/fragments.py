"""Splits a model into F fragments of nearly equal size, of which each round exchanges one.

Source: streaming DiLoCo (arXiv 2501.18512). All fragments have the same shapes, so that one program serves all. Fragment f
has rows f, f + F, .. of a leaf below "layers", which are whole layers if these are stacked, and consecutive rows of any
other leaf. Where the rows do not divide by F, the last fragments also hold rows of others, which are sent and then dropped.
Stored outer states and the messages of swarms depend on this order.
"""

import dataclasses
import re
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.trees import named_leaves
from _scape_common.checks import check_integer
from _scape_common.typing import Params, PyTree, Scalar, Shaped
from gasloc_jax._checks import path_name

_LISTED = re.compile(r"(^|/)layers/\d+(/|$)")  # the path of a leaf in a list of layers
_MAX_LAYERS = 128  # a longer axis is a width


def layers_are_stacked(path: str) -> bool:
    """Returns whether fragments take a leaf's rows in turn, as suits stacked layers: if its path has a part "layers"."""
    return "layers" in path.split("/")


@dataclasses.dataclass(frozen=True)
class Fragments:
    """Describes how pytrees are split into fragments.

    Attributes:
      count: F.
      stacked: path -> whether the leaf's first axis is the layers.
    """

    count: int
    stacked: Callable[[str], bool] = layers_are_stacked

    def check(self, params: Params) -> None:
        """Raises ValueError if the model is a stack of fewer layers than there are fragments."""
        check_integer("fragments", self.count, 1, "1 exchanges the whole model in every round.")
        for name, count in self._stacked_layers(params).items():
            if self.count > count:
                raise ValueError(
                    f"{self.count} fragments are more than the {count} layers of {name!r}. Use fragments <= {count}."
                )

    def take(self, tree: PyTree, number: jax.Array) -> Any:
        """Extracts the fragment with the traced index `number` from a pytree like the parameters."""
        if self.count == 1:
            return tree
        stack = self._stacked_layers(tree)

        def take(path, leaf):
            rows = _at_least_1d(leaf)
            grouped, runs = self._select_rows(path_name(path), leaf, number, stack)
            parts = [_slice_rows(rows, start, length) for start, _, length in runs]
            if grouped:
                parts.insert(0, lax.dynamic_index_in_dim(self._group(rows), number, 1, keepdims=False))
            return jnp.concatenate(parts)

        return jax.tree_util.tree_map_with_path(take, tree)

    def put(self, tree: PyTree, fragment: Scalar, number: jax.Array) -> Any:
        """Returns `tree` with its fragment `number` replaced: first the strided rows, then the runs of `_select_rows`."""
        if self.count == 1:
            return fragment
        stack = self._stacked_layers(tree)

        def put(path, leaf, new):
            rows, new = _at_least_1d(leaf), new.astype(leaf.dtype)
            # `offset` counts the rows of `new` that precede the next run.
            offset, runs = self._select_rows(path_name(path), leaf, number, stack)
            if offset:
                groups = lax.dynamic_update_index_in_dim(self._group(rows), new[:offset], number, 1)
                rows = lax.dynamic_update_slice_in_dim(rows, lax.collapse(groups, 0, 2), 0, 0)
            for start, first, length in runs:
                part = new[offset : offset + length]
                if rows.shape[0] % self.count:  # keep another fragment's rows at the start of the run
                    is_own = start + jnp.arange(length) >= first
                    is_own = is_own.reshape(-1, *[1] * (rows.ndim - 1))
                    part = jnp.where(is_own, part, _slice_rows(rows, start, length))
                rows, offset = lax.dynamic_update_slice_in_dim(rows, part, start, 0), offset + length
            return rows.reshape(leaf.shape)

        return jax.tree_util.tree_map_with_path(put, tree, fragment)

    def _stacked_layers(self, tree: PyTree) -> dict[str, int]:
        """Returns the number of layers of each stacked leaf, or {} unless all have the same. A list is no stack."""
        layers = {
            name: jnp.shape(x)[0]
            for name, x in named_leaves(tree)
            if self.stacked(name) and jnp.ndim(x) and not _LISTED.search(name)
        }
        counts = set(layers.values())
        return layers if len(counts) == 1 and 0 < max(counts) <= _MAX_LAYERS else {}

    def _group(self, rows: jax.Array) -> jax.Array:
        """Reshapes rows to (groups, F, ...), without those that are left over."""
        groups = len(rows) // self.count
        return rows[: groups * self.count].reshape(groups, self.count, *rows.shape[1:])

    def _select_rows(
        self, name: str, leaf: Shaped, number: jax.Array, stack: Collection[str]
    ) -> tuple[int, list[tuple[jax.Array, jax.Array, int]]]:
        """Returns how many rows a fragment takes from `_group`, and its other rows as runs (start, first own row, length).

        Runs are slices, since XLA on CPU gathers and scatters entry by entry. A leaf in `stack` has one run per layer. A run
        that would end past the leaf starts earlier: with 10 rows and F = 4, fragment 3 has the run (7, 9, 3).
        """
        size = _at_least_1d(leaf).shape[0]
        per_fragment = -(-size // self.count)
        if self.stacked(name) and size:
            grouped = 0 if name in stack else size // self.count
            firsts = [number + self.count * j for j in range(grouped, per_fragment)]  # every F-th layer
            length = 1
        else:
            grouped = 0
            firsts = [number * per_fragment]
            length = per_fragment
        return grouped, [(jnp.minimum(first, size - length), first, length) for first in firsts]


def _slice_rows(rows: jax.Array, start: jax.Array, length: int) -> jax.Array:
    return lax.dynamic_slice_in_dim(rows, start, length, 0)


def _at_least_1d(leaf: jax.Array) -> jax.Array:
    return leaf.reshape(1) if leaf.ndim == 0 else leaf
