"""Whatever users hand over, taken apart into a list of arrays and a form, and put together again.

    form, values = split([model, optimizer, batch])
    model, optimizer, batch = form.join(values)

Trees are their leaves. Objects of flax.nnx are their variables, which a call may change in place. Flax and Equinox are not
imported here: whoever has one of their objects has done that.
"""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from pallas_kernels.workers._arrays.trees import path_name


def nnx() -> Any:
    """flax.nnx, or None."""
    return sys.modules.get("flax.nnx")


def is_object(x: Any) -> bool:
    """Whether it is a module, an optimizer, or another object of flax.nnx."""
    return nnx() is not None and isinstance(x, getattr(nnx(), "Pytree", None) or nnx().Object)


def is_variable(x: Any) -> bool:
    return nnx() is not None and isinstance(x, nnx().Variable)


def is_box(x: Any) -> bool:
    """Whether it is an nnx.Variable or a linen.Partitioned, which keep an array with the names of its sharding."""
    meta = sys.modules.get("flax.core.meta")
    return is_variable(x) or (meta is not None and isinstance(x, meta.Partitioned))


def is_equinox(x: Any) -> bool:
    return "equinox" in sys.modules and isinstance(x, sys.modules["equinox"].Module)


def is_array(x: Any) -> bool:
    return isinstance(x, jax.Array | np.ndarray | np.generic | jax.ShapeDtypeStruct)


def nodes_of(tree: Any, is_wanted: Callable[[Any], bool]) -> list[Any]:
    """The outermost parts of a tree that are wanted."""
    return [x for x in jax.tree.leaves(tree, is_leaf=is_wanted) if is_wanted(x)]


@dataclasses.dataclass(frozen=True)
class Form:
    """All of some parts but their values; hashable if the static leaves are.

    Attributes:
      treedef: of (the structure of the objects, a tree for each part).
      objects: positions of the parts that are objects of flax.nnx.
      static: (position among the leaves, leaf) of flags, strings and whatever else is no value.
    """

    treedef: Any
    objects: tuple[int, ...]
    static: tuple[tuple[int, Any], ...]

    def trees(self, values: Sequence[Any]) -> list[Any]:
        """A tree for each part: itself, or the nnx.State of an object."""
        return self._unflattened(values, dict(self.static))[1]

    def numbered(self) -> list[Any]:
        """The same trees with its position in place of each value, and None in place of static leaves."""
        count = self.treedef.num_leaves - len(self.static)
        return self._unflattened(range(count), dict.fromkeys(dict(self.static)))[1]

    def names(self) -> list[str]:
        """The path of each value, after the position of its part."""
        return [path_name(path) for path, _ in jax.tree.leaves_with_path(self.numbered())]

    def join(self, values: Sequence[Any]) -> list[Any]:
        """The parts; objects are new ones."""
        graphdef, parts = self._unflattened(values, dict(self.static))
        if self.objects:
            for i, made in zip(self.objects, nnx().merge(graphdef, self._state(parts)), strict=True):
                parts[i] = made
        return parts

    def write(self, parts: Sequence[Any], values: Sequence[Any], only: Any = None) -> list[Any]:
        """The parts; objects are those of `parts`, changed in place. only: a filter of flax.nnx for what is changed."""
        trees = self.trees(values)
        if self.objects:
            state = self._state(trees)
            nnx().update([parts[i] for i in self.objects], nnx().filter_state(state, only) if only else state)
        return [parts[i] if i in self.objects else tree for i, tree in enumerate(trees)]

    def _unflattened(self, values: Sequence[Any], static: dict[int, Any]) -> Any:
        if static:
            waiting = iter(values)
            values = [static[i] if i in static else next(waiting) for i in range(self.treedef.num_leaves)]
        return self.treedef.unflatten(values)

    def _state(self, trees: list[Any]) -> Any:
        return nnx().State({n: trees[i] for n, i in enumerate(self.objects) if trees[i]})


def split(parts: Sequence[Any], is_value: Callable[[Any], bool] | None = None) -> tuple[Form, list[Any]]:
    """(form, values) of trees and objects. is_value: which leaves of the trees are; by default all."""
    trees = list(parts)
    objects, graphdef = tuple(i for i, x in enumerate(trees) if is_object(x)), None
    if objects:
        graphdef, state = nnx().split([trees[i] for i in objects])  # together: they may share variables
        for n, i in enumerate(objects):
            trees[i] = state.get(n, nnx().State({}))
    leaves, treedef = jax.tree.flatten((graphdef, trees))
    if is_value is None:
        return Form(treedef, objects, ()), leaves
    kept = [i in objects or is_value(x) for i, tree in enumerate(trees) for x in jax.tree.leaves(tree)]
    static = tuple((i, x) for i, x in enumerate(leaves) if not kept[i])
    return Form(treedef, objects, static), [x for i, x in enumerate(leaves) if kept[i]]
