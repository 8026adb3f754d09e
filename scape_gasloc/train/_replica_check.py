"""Checks that replicated arrays are identical across devices, to detect bit flips and diverging programs.

In long runs on many chips, one chip's silent errors would spread through every collective. A 4-byte digest suffices.
Unlike processors round differently, which does no harm but never heals, so such replicas are resynchronized.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from _scape_common.arrays.digest import digest
from _scape_common.mesh.replica import axes_in
from _scape_common.messages import list_names
from _scape_common.typing import PyTree
from scape_gasloc.checkpoint._leaves import by_path, unflatten_like

# Relative distances in the Euclidean norm, and in the maximum norm, in which one corrupted entry of a large array shows.
# With `compress` and Muon, hosts with and without fused multiply-add drift by 1e-4 in the latter over 1,000 steps.
_TOLERANCES = (1e-3, 1e-2)


class ReplicaChecker:
    """Compares a tree's replicas across the devices of a mesh. It is compiled for the first tree that it sees."""

    def __init__(self, mesh: Mesh):
        self._mesh = mesh
        self._program: Any = None

    def difference(self, tree: PyTree) -> str | None:
        """Names the first leaf whose replicas differ and its devices, or returns None. Sends 4 bytes per leaf and device."""
        return next(iter(self._differences(by_path(tree)).values()), None)

    def resynchronize(self, tree: PyTree) -> tuple[Any, float, str | None]:
        """Broadcasts the first replica of each leaf whose replicas differ, and donates that leaf.

        Returns the tree, the largest relative difference, and a description of it if it is too large for rounding.
        """
        leaves, worst = by_path(tree), 0.0
        for path, problem in self._differences(leaves).items():
            x, sharding = leaves[path], leaves[path].sharding
            if not jnp.issubdtype(x.dtype, jnp.floating):  # Only floats can differ by rounding.
                return unflatten_like(tree, leaves), np.inf, problem
            on_device = jax.device_put(x, sharding.with_memory_kind("device"))  # it may be offloaded
            first, measured = _make_broadcast(self._mesh, sharding.spec)(on_device)
            distances = np.asarray(measured)
            leaves[path] = jax.device_put(first, sharding)
            worst = max(worst, float(distances.max()))
            tolerances = np.maximum(_TOLERANCES, float(jnp.finfo(x.dtype).eps))  # bfloat16's steps are wider
            if np.any(distances > tolerances):
                return unflatten_like(tree, leaves), worst, f"{problem}, by a relative {distances.max():.1e}"
        return unflatten_like(tree, leaves), worst, None

    def _differences(self, leaves: dict[str, jax.Array]) -> dict[str, str]:
        """Returns, by path, a description of each leaf whose replicas differ. It all-gathers a digest of every leaf."""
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
        descriptions = {}
        for number, (path, spec) in enumerate(specs.items()):
            # A leaf is replicated along the mesh axes over which it is not sharded. The majority counts as right.
            replicated_axes = tuple(i for i, name in enumerate(axes) if name not in axes_in(spec))
            by_device = digests[..., number]
            outliers = np.argwhere(by_device != _most_common(by_device, replicated_axes)).tolist()
            if outliers:
                devices = [" ".join(f"{a} {i}" for a, i in zip(axes, x, strict=True)) for x in outliers]
                descriptions[path] = f"{path} differs on {list_names(devices, 4)}"
        return descriptions


@functools.cache
def _make_broadcast(mesh: Mesh, spec: PartitionSpec) -> Callable[[jax.Array], tuple[jax.Array, jax.Array]]:
    """Builds a program that returns an array's first replica, and the others' relative distances from it in both norms."""
    axes = tuple(name for name in mesh.axis_names if name not in axes_in(spec))

    def broadcast(x: jax.Array) -> tuple[jax.Array, jax.Array]:
        local = x.astype(jnp.float32)
        first = lax.psum(jnp.where(lax.axis_index(axes) == 0, local, 0), axes)  # The others add zeros.
        magnitudes = jnp.where(jnp.isfinite(first), jnp.abs(first), 0)
        scale = jnp.maximum(magnitudes.max(), jnp.finfo(jnp.float32).tiny)  # so that no square underflows
        is_equal = (local == first) | (jnp.isnan(local) & jnp.isnan(first))
        gaps = jnp.where(is_equal, 0, jnp.abs(local - first) / scale)
        gaps = jnp.where(jnp.isnan(gaps), jnp.inf, gaps)  # a maximum over devices need not propagate NaN
        euclidean = jnp.sqrt(jnp.sum(gaps**2) / jnp.maximum(jnp.sum((magnitudes / scale) ** 2), 1))
        return first.astype(x.dtype), lax.pmax(jnp.stack([euclidean, gaps.max()]), mesh.axis_names)

    mapped = jax.shard_map(
        broadcast, mesh=mesh, in_specs=spec, out_specs=(spec, PartitionSpec()), check_vma=False
    )
    return jax.jit(mapped, donate_argnums=0)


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
