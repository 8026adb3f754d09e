"""Trees as leaves under readable paths, and the differences between two sets of leaves or settings."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

_SHOWN = 4  # leaves listed per kind of difference


def by_path(tree: Any) -> dict[str, Any]:
    """The leaves of a tree under paths of names joined by slashes."""
    leaves = jax.tree_util.tree_flatten_with_path(tree)[0]
    return {"/".join(map(_name, path)): leaf for path, leaf in leaves}


def like(tree: Any, leaves: Mapping[str, Any]) -> Any:
    """The tree with the leaves of the same paths in place of its own."""
    return jax.tree.unflatten(jax.tree.structure(tree), [leaves[path] for path in by_path(tree)])


def _name(key: Any) -> str:
    for attribute in ("key", "name", "idx"):
        if hasattr(key, attribute):
            return str(getattr(key, attribute))
    return str(key)


def shapes(leaves: Mapping[str, Any]) -> dict[str, str]:
    """Dtype and shape of each leaf as text, as in "float32[5, 8]"."""
    return {path: f"{x.dtype}{list(x.shape)}" for path, x in leaves.items()}


def as_saved(leaf: Any, text: str) -> jax.ShapeDtypeStruct:
    """A leaf with the dtype and shape in a text by `shapes`, divided over all devices along the first possible axis."""
    dtype, _, numbers = text.rstrip("]").partition("[")
    shape = tuple(int(n) for n in numbers.split(",") if n.strip())
    sharding, mesh = leaf.sharding, getattr(leaf.sharding, "mesh", None)
    if mesh is not None and shape != leaf.shape:
        axis = next((i for i, n in enumerate(shape) if n and n % mesh.size == 0), None)
        spec = PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, tuple(mesh.axis_names))
        sharding = NamedSharding(mesh, spec)
    return jax.ShapeDtypeStruct(shape, jnp.dtype(dtype), sharding=sharding)


def differences(item: str, saved: Mapping[str, str], wanted: Mapping[str, str]) -> list[str]:
    """A line for each kind of difference between the leaves of a checkpoint and those that are wanted."""
    kinds = {
        "missing from the checkpoint": [f"{p} {wanted[p]}" for p in wanted if p not in saved],
        "only in the checkpoint": [f"{p} {saved[p]}" for p in saved if p not in wanted],
        "of another shape": [
            f"{p} {saved[p]}, must be {wanted[p]}" for p in wanted if p in saved and saved[p] != wanted[p]
        ],
    }
    lines = []
    for kind, found in kinds.items():
        if found:
            rest = f", and {len(found) - _SHOWN} more" if len(found) > _SHOWN else ""
            lines.append(f"{item}, {kind}: {'; '.join(found[:_SHOWN])}{rest}")
    return lines


def changed(
    saved: Mapping[str, Any], now: Mapping[str, Any], sections: tuple[str, ...], free: tuple[str, ...] = ()
) -> list[str]:
    """A line for each setting of the sections that differs, except those that are `free` to."""
    lines = []
    for key in sorted(set(saved) | set(now)):
        # JSON has turned tuples into lists.
        old, new = (list(x) if isinstance(x, tuple) else x for x in (saved.get(key), now.get(key)))
        if key.startswith(sections) and key not in free and old != new:
            lines.append(f"{key}: {old!r} -> {new!r}")
    return lines
