"""Names, compares and reshapes the leaves of pytrees."""

import re
from typing import Any

import jax
import numpy as np

from _scape_common.typing import PyTree


def add_leading_axis(tree: PyTree) -> Any:
    return jax.tree.map(lambda x: x[None], tree)


def drop_leading_axis(tree: PyTree) -> Any:
    return jax.tree.map(lambda x: x[0], tree)


def path_name(path: tuple) -> str:
    """Formats a leaf's key path as "layers/attention/query/kernel", without the trailing `.value` of flax.nnx."""
    name = jax.tree_util.keystr(path, simple=True, separator="/")
    return re.sub(r"[/.]value$", "", name) or "(root)"


def named_leaves(tree: PyTree) -> list[tuple[str, Any]]:
    return [(path_name(path), x) for path, x in jax.tree.leaves_with_path(tree)]


def tree_signature(tree: PyTree) -> tuple[Any, ...]:
    """Returns a hashable key of a pytree's structure and shapes, cheaply enough for every step."""
    leaves, treedef = jax.tree.flatten(tree)
    return treedef, *[getattr(x, "shape", ()) for x in leaves]


def describe_mismatch(given: PyTree, wanted: PyTree) -> str | None:
    """Describes the first leaf whose path or shape differs between two pytrees, or returns None if they match."""
    actual, expected = ({name: np.shape(x) for name, x in named_leaves(tree)} for tree in (given, wanted))
    for name, shape in expected.items():
        if name not in actual:
            return f"it lacks {name!r}"
        if actual[name] != shape:
            return f"{name!r} has shape {actual[name]} and not {shape}"
    for name in actual:
        if name not in expected:
            return f"{name!r} is unexpected"
    if jax.tree.structure(given) != jax.tree.structure(wanted):
        return f"it is a {type(given).__name__} with different containers than the expected {type(wanted).__name__}"
    return None
