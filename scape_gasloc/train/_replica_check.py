"""Checks that replicated arrays are identical across devices, to detect bit flips and diverging programs.

In long runs on many chips, one chip's silent errors would spread through every collective. A 4-byte digest suffices.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from _scape_common.arrays.digest import digest
from _scape_common.mesh.replica import axes_in
from _scape_common.typing import PyTree
from scape_gasloc.checkpoint._leaves import by_path


class ReplicaChecker:
    """Compares a tree's replicas across the devices of a mesh. It is compiled for the first tree that it sees."""

    def __init__(self, mesh: Mesh):
        self._mesh = mesh
        self._program: Any = None

    def difference(self, tree: PyTree) -> str | None:
        """Names the first leaf whose replicas differ and its devices, or returns None. Sends 4 bytes per leaf and device."""
        leaves = by_path(tree)
        specs = {path: getattr(x.sharding, "spec", PartitionSpec()) for path, x in leaves.items()}
        axes = self._mesh.axis_names
        if self._program is None:
            mapped = jax.shard_map(
                lambda leaves: lax.all_gather(jnp.stack([digest(x) for x in leaves]), axes),
                mesh=self._mesh,
                in_specs=(list(specs.values()),),
                out_specs=PartitionSpec(),
                check_vma=False,
            )
            self._program = jax.jit(mapped)
        digests = np.asarray(self._program(list(leaves.values())))
        digests = digests.reshape(*self._mesh.devices.shape, len(leaves))
        for number, (path, spec) in enumerate(specs.items()):
            equal_along = tuple(i for i, name in enumerate(axes) if name not in axes_in(spec))
            of_leaf = digests[..., number]
            others = np.argwhere(of_leaf != _most_common(of_leaf, equal_along))
            if len(others):
                places = [" ".join(f"{a} {i}" for a, i in zip(axes, x, strict=True)) for x in others.tolist()]
                return f"{path} differs on {', '.join(places[:4])}" + " and others" * (len(places) > 4)
        return None


def _most_common(values: np.ndarray, axes: tuple[int, ...]) -> np.ndarray:
    """Replaces each value by the most common one along the axes; of equally common ones by the first."""
    if not axes:
        return values
    moved = np.moveaxis(values, axes, range(-len(axes), 0))
    flat = moved.reshape(-1, int(np.prod([values.shape[i] for i in axes])))
    common = np.empty_like(flat)
    for row, out in zip(flat, common, strict=True):
        out[:] = max(row.tolist(), key=row.tolist().count)
    return np.moveaxis(common.reshape(moved.shape), range(-len(axes), 0), axes)
