"""Flattens pytrees by key path, and compares two sets of leaves or settings."""

from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.messages import list_names
from _scape_common.typing import PyTree

_SHOWN = 4  # leaves listed per kind of difference


def by_path(tree: PyTree) -> dict[str, Any]:
    """Flattens a tree into a dict keyed by slash-separated paths."""
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path, simple=True, separator="/"): leaf for path, leaf in leaves}


def unflatten_like(tree: PyTree, leaves: Mapping[str, Any]) -> Any:
    """Unflattens path-keyed `leaves` into the structure of `tree`."""
    return jax.tree.unflatten(jax.tree.structure(tree), [leaves[path] for path in by_path(tree)])


def zeros_of(tree: PyTree, paths: Collection[str]) -> dict[str, jax.Array]:
    """Returns zeros with the shapes and shardings of the leaves at these paths."""
    return {p: jnp.zeros(x.shape, x.dtype, device=x.sharding) for p, x in by_path(tree).items() if p in paths}


def shapes(leaves: Mapping[str, Any]) -> dict[str, str]:
    """Formats each leaf's dtype and shape, as in "float32[5, 8]"."""
    return {path: f"{x.dtype}{list(x.shape)}" for path, x in leaves.items()}


def parse_shape(text: str) -> tuple[int, ...]:
    """Returns the shape in a string from `shapes`."""
    return tuple(int(n) for n in text.rstrip("]").partition("[")[2].split(",") if n.strip())


def parse_leaf(leaf: Any, text: str) -> jax.ShapeDtypeStruct:
    """Returns an abstract array with the dtype and shape in `text`, such as "float32[5, 8]", and the sharding
    of `leaf`.

    If the shape is not that of `leaf`, it is instead sharded over the whole mesh along its first axis that
    divides evenly.
    """
    dtype, shape = text.partition("[")[0], parse_shape(text)
    sharding, mesh = leaf.sharding, getattr(leaf.sharding, "mesh", None)
    if mesh is not None and shape != leaf.shape:
        axis = next((i for i, n in enumerate(shape) if n and n % mesh.size == 0), None)
        # Any even split spreads the leaf's memory over the devices. Without one it is replicated.
        spec = PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, tuple(mesh.axis_names))
        sharding = NamedSharding(mesh, spec)
    return jax.ShapeDtypeStruct(shape, jnp.dtype(dtype), sharding=sharding)


def differences(item: str, saved: Mapping[str, str], wanted: Mapping[str, str]) -> list[str]:
    """Describes the missing, extra and mismatched leaves of a checkpoint, one line per kind."""
    kinds = {
        "missing from the checkpoint": [f"{p} {wanted[p]}" for p in wanted if p not in saved],
        "only in the checkpoint": [f"{p} {saved[p]}" for p in saved if p not in wanted],
        "of another shape": [
            f"{p} {saved[p]}, must be {wanted[p]}" for p in wanted if p in saved and saved[p] != wanted[p]
        ],
    }
    return [f"{item}, {kind}: {list_names(leaves, _SHOWN, '; ')}" for kind, leaves in kinds.items() if leaves]


def describe_changes(
    saved: Mapping[str, Any], now: Mapping[str, Any], sections: tuple[str, ...], free: tuple[str, ...] = ()
) -> list[str]:
    """Describes each setting in `sections` that differs, except those in `free`."""
    lines = []
    for key in sorted(set(saved) | set(now)):
        # JSON has turned tuples into lists.
        old, new = (list(x) if isinstance(x, tuple) else x for x in (saved.get(key), now.get(key)))
        if key.startswith(sections) and key not in free and old != new:
            lines.append(f"{key}: {old!r} -> {new!r}")
    return lines
