"""Splits a model into F fragments of nearly equal size, of which each round exchanges one.

Source: streaming DiLoCo (arXiv 2501.18512). All fragments have the same shapes, so that one program serves all. Fragment f
has layers f, f + F, .. of a leaf whose first axis is the layers, and consecutive rows of any other leaf. Where the rows do
not divide by F, the last fragments also hold rows of others, which are sent and then dropped.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.typing import Params, PyTree, Scalar, Shaped
from gasloc_jax._checks import check_integer, path_name


def layers_are_stacked(path: str) -> bool:
    """Returns whether a leaf is stacked over layers, which is assumed if its path has a component "layers"."""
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
        """Raises ValueError unless there is a layer for each fragment."""
        check_integer("fragments", self.count, 1, "1 exchanges the whole model in every round.")
        if self.count == 1:
            return
        layers = {
            path_name(path): jnp.shape(leaf)[0]
            for path, leaf in jax.tree_util.tree_flatten_with_path(params)[0]
            if self.stacked(path_name(path)) and jnp.ndim(leaf)
        }
        if not layers:
            raise ValueError(
                f"fragments must have layers to split, got {self.count} fragments and no leaf whose first axis is the "
                "layers. Name such leaves by stacked=, a function of the path, or use fragments=1."
            )
        name = min(layers, key=lambda path: layers[path])
        if self.count > layers[name]:
            raise ValueError(
                f"fragments must be at most the layers, got {self.count} fragments for the {layers[name]} layers of "
                f"{name!r}. Use fragments <= {layers[name]}."
            )

    def take(self, tree: PyTree, number: jax.Array) -> Any:
        """Extracts the fragment with the traced index `number` from a pytree like the parameters."""
        if self.count == 1:
            return tree

        def take(path, leaf):
            runs = self._row_ranges(path, leaf, number)
            return jnp.concatenate(
                [_slice_rows(_at_least_1d(leaf), start, length) for start, _, length in runs]
            )

        return jax.tree_util.tree_map_with_path(take, tree)

    def put(self, tree: PyTree, fragment: Scalar, number: jax.Array) -> Any:
        """Returns `tree` with its fragment `number` replaced."""
        if self.count == 1:
            return fragment

        def put(path, leaf, new):
            rows, at = _at_least_1d(leaf), 0
            for start, first, length in self._row_ranges(path, leaf, number):
                part = new[at : at + length].astype(leaf.dtype)
                if rows.shape[0] % self.count:
                    belongs = start + jnp.arange(length) >= first
                    belongs = belongs.reshape(-1, *[1] * (rows.ndim - 1))
                    part = jnp.where(belongs, part, _slice_rows(rows, start, length))
                rows, at = lax.dynamic_update_slice_in_dim(rows, part, start, 0), at + length
            return rows.reshape(leaf.shape)

        return jax.tree_util.tree_map_with_path(put, tree, fragment)

    def _row_ranges(
        self, path: Any, leaf: Shaped, number: jax.Array
    ) -> list[tuple[jax.Array, jax.Array, int]]:
        """Returns a fragment's ranges of consecutive rows as (start, first row that belongs to it, length).

        Slices, since XLA on CPU gathers and scatters entry by entry. A run that would end past the leaf starts earlier, with
        rows of another fragment.
        """
        size = _at_least_1d(leaf).shape[0]
        share = -(-size // self.count)
        if self.stacked(path_name(path)) and leaf.ndim:
            firsts, length = [number + self.count * j for j in range(share)], 1
        else:
            firsts, length = [number * share], share
        return [(jnp.minimum(first, size - length), first, length) for first in firsts]


def _slice_rows(rows: jax.Array, start: jax.Array, length: int) -> jax.Array:
    return lax.dynamic_slice_in_dim(rows, start, length, 0)


def _at_least_1d(leaf: jax.Array) -> jax.Array:
    return leaf.reshape(1) if leaf.ndim == 0 else leaf
