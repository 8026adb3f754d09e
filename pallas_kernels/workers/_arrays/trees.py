"""Names of leaves, and differences between trees, for the errors of both libraries."""

import re
from typing import Any

import jax
import numpy as np


def path_name(path: tuple) -> str:
    """A leaf's path as text, "layers/attention/query/kernel"; flax.nnx's trailing `.value` is dropped."""
    name = jax.tree_util.keystr(path, simple=True, separator="/")
    return re.sub(r"[/.]value$", "", name) or "(root)"


def named_leaves(tree: Any) -> list[tuple[str, Any]]:
    return [(path_name(path), x) for path, x in jax.tree_util.tree_flatten_with_path(tree)[0]]


def kind_of(tree: Any) -> tuple[Any, ...]:
    """Structure and shapes, hashable; cheap enough for every step."""
    leaves, treedef = jax.tree.flatten(tree)
    return treedef, *[getattr(x, "shape", ()) for x in leaves]


def difference(given: Any, wanted: Any) -> str | None:
    """The first leaf of `given` whose place or shape differs from `wanted`, in words; None if there is no difference."""
    found, must = ({name: np.shape(x) for name, x in named_leaves(tree)} for tree in (given, wanted))
    for name, shape in must.items():
        if name not in found:
            return f"it lacks {name!r}"
        if found[name] != shape:
            return f"{name!r} has shape {found[name]} and not {shape}"
    for name in found:
        if name not in must:
            return f"{name!r} is no part of that"
    if jax.tree.structure(given) != jax.tree.structure(wanted):
        return f"it is a {type(given).__name__} of other containers than that {type(wanted).__name__}"
    return None
