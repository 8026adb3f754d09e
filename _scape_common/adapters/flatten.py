"""Flattens pytrees and flax.nnx objects into a list of arrays and a static structure, and rebuilds them.

    structure, values = split([model, optimizer, batch])
    model, optimizer, batch = structure.join(values)

The values of an nnx object are its variables, which a call may mutate. Flax and Equinox are not imported here, since a
caller who has one of their objects has already imported them.
"""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from _scape_common.arrays.trees import path_name
from _scape_common.typing import PyTree


def nnx() -> Any:
    """Returns the module flax.nnx if the user has imported it, and None otherwise."""
    return sys.modules.get("flax.nnx")


def is_nnx_object(x: object) -> bool:
    """Returns whether `x` is a module, an optimizer or another object of flax.nnx."""
    return nnx() is not None and isinstance(x, nnx().Pytree)


def is_nnx_variable(x: object) -> bool:
    return nnx() is not None and isinstance(x, nnx().Variable)


def is_box(x: object) -> bool:
    """Returns whether `x` is an nnx.Variable or a linen.Partitioned, which wrap an array with sharding metadata."""
    meta = sys.modules.get("flax.core.meta")
    return is_nnx_variable(x) or (meta is not None and isinstance(x, meta.Partitioned))


def is_equinox(x: object) -> bool:
    return "equinox" in sys.modules and isinstance(x, sys.modules["equinox"].Module)


def is_array(x: object) -> bool:
    return isinstance(x, jax.Array | np.ndarray | np.generic | jax.ShapeDtypeStruct)


def find_nodes(tree: PyTree, is_wanted: Callable[[Any], bool]) -> list[Any]:
    """Returns the outermost nodes of a pytree that satisfy `is_wanted`."""
    return [x for x in jax.tree.leaves(tree, is_leaf=is_wanted) if is_wanted(x)]


@dataclasses.dataclass(frozen=True)
class Structure:
    """Holds the static structure of a list of pytrees and nnx objects. It is hashable if the static leaves are.

    Attributes:
      treedef: the treedef of (the objects' graphdef, a pytree for each item).
      objects: positions of the items that are objects of flax.nnx.
      static: (position among the leaves, leaf) for flags, strings and other static leaves.
      references: positions of the values that were read from a `jax.Ref`.
    """

    treedef: Any
    objects: tuple[int, ...]
    static: tuple[tuple[int, Any], ...]
    references: tuple[int, ...] = ()

    def trees(self, values: Sequence[Any]) -> list[Any]:
        """Unflattens `values` into one pytree per item, with an nnx.State in place of each object."""
        return self._unflatten(values, dict(self.static))[1]

    def index_trees(self) -> list[Any]:
        """Returns the pytrees with each value replaced by its index, and static leaves by None."""
        count = self.treedef.num_leaves - len(self.static)
        return self._unflatten(range(count), dict.fromkeys(dict(self.static)))[1]

    def names(self) -> list[str]:
        """Returns the path of each value, prefixed by the position of its item."""
        return [path_name(path) for path, _ in jax.tree.leaves_with_path(self.index_trees())]

    def join(self, values: Sequence[Any]) -> list[Any]:
        """Rebuilds the items from `values`, creating new nnx objects."""
        graphdef, items = self._unflatten(values, dict(self.static))
        if self.objects:
            for i, merged in zip(self.objects, nnx().merge(graphdef, self._nnx_state(items)), strict=True):
                items[i] = merged
        return items

    def write(self, items: Sequence[Any], values: Sequence[Any], only: Any = None) -> list[Any]:
        """Rebuilds the items from `values`, updating in place those variables of nnx objects that pass the filter `only`."""
        trees = self.trees(values)
        if self.objects:
            state = self._nnx_state(trees)
            nnx().update([items[i] for i in self.objects], nnx().filter_state(state, only) if only else state)
        return [items[i] if i in self.objects else tree for i, tree in enumerate(trees)]

    def _unflatten(self, values: Sequence[Any], static: dict[int, Any]) -> Any:
        if static:
            remaining = iter(values)
            values = [static[i] if i in static else next(remaining) for i in range(self.treedef.num_leaves)]
        return self.treedef.unflatten(values)

    def _nnx_state(self, trees: list[Any]) -> Any:
        return nnx().State({n: trees[i] for n, i in enumerate(self.objects) if trees[i]})


def split(items: Sequence[Any], is_value: Callable[[Any], bool] | None = None) -> tuple[Structure, list[Any]]:
    """Flattens pytrees and nnx objects into (structure, values). Leaves that fail `is_value` become static."""
    trees = list(items)
    nnx_indices = tuple(i for i, x in enumerate(trees) if is_nnx_object(x))
    graphdef = None
    if nnx_indices:
        graphdef, state = nnx().split([trees[i] for i in nnx_indices])  # together: they may share variables
        for n, i in enumerate(nnx_indices):
            trees[i] = state.get(n, nnx().State({}))
    leaves, treedef = jax.tree.flatten((graphdef, trees))
    if is_value is None:
        return Structure(treedef, nnx_indices, ()), leaves
    # The graphdef has no leaves, so these flags line up with `leaves`.
    is_dynamic = [
        i in nnx_indices or is_value(x) for i, tree in enumerate(trees) for x in jax.tree.leaves(tree)
    ]
    static = tuple((i, x) for i, x in enumerate(leaves) if not is_dynamic[i])
    return Structure(treedef, nnx_indices, static), [x for i, x in enumerate(leaves) if is_dynamic[i]]
