"""Combines the workers' results of a step by their kind, within each process and, on request, across processes."""

import functools
import weakref
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from _scape_common.adapters.model_state import broadcast_from
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.split.stages import Combination
from _scape_common.typing import PyTree

Groups = list[list[int]] | None  # of workers; None is one group of all
_COLLECTIVES: dict[Combination, Any] = {"sum": lax.psum, "mean": lax.psum, "max": lax.pmax, "min": lax.pmin}


def workers_by_process(mesh: Mesh, axis_name: str) -> Groups:
    """Returns the workers of each process. One that spans several processes counts for the first."""
    devices = np.moveaxis(mesh.devices, mesh.axis_names.index(axis_name), 0).reshape(
        mesh.shape[axis_name], -1
    )
    processes = np.array([x.process_index for x in devices[:, 0]])
    groups = [np.flatnonzero(processes == n).tolist() for n in np.unique(processes)]
    return groups if len(groups) > 1 else None


def combine(xs: Sequence[Any], how: Sequence[Combination], axis_name: str, groups: Groups) -> list[Any]:
    """Combines one worker's statistics with those of its group, inside `shard_map`. Other arrays stay as they are."""
    size = len(groups[0]) if groups else lax.axis_size(axis_name)

    def reduce(x: jax.Array, kind: Combination) -> jax.Array:
        if isinstance(kind, int):
            return x
        if kind == "first":
            firsts = np.array([group[0] for group in groups or [[0]]])
            is_first = jnp.any(lax.axis_index(axis_name) == firsts)
            return x if size == 1 else broadcast_from(x, is_first, (axis_name,), groups)
        # Collectives take no booleans, and sums in 16 bits would lose counts.
        is_float = jnp.issubdtype(x.dtype, jnp.inexact)
        wide = x.astype(jnp.promote_types(x.dtype, jnp.float32 if is_float or kind == "mean" else jnp.int32))
        total = _COLLECTIVES[kind](wide, axis_name, axis_index_groups=groups) if size > 1 else wide
        return (
            (total / size).astype(x.dtype if is_float else wide.dtype)
            if kind == "mean"
            else total.astype(x.dtype)
        )

    return list(map(reduce, xs, how, strict=True))


class Statistics:
    """Remembers the kind of each statistic that a step has returned, for as long as the user holds it."""

    def __init__(self, mesh: Mesh, axis_name: str):
        self._mesh, self._axis_name, self._how = mesh, axis_name, dict[int, Combination]()
        self._program = functools.cache(self._make_program)

    def remember(self, results: Sequence[Any], how: Sequence[Combination]) -> None:
        for x, kind in zip(results, how, strict=True):
            self._how[id(x)] = kind
            weakref.finalize(x, self._how.pop, id(x), None)

    def across_processes(self, tree: PyTree) -> Any:
        """Combines results that are already combined within each process."""
        leaves, treedef = jax.tree.flatten(tree)
        if unknown := [x for x in leaves if id(x) not in self._how]:
            raise ValueError(
                f"all_reduce must get arrays as the step has returned them, got a {type(unknown[0]).__name__} of shape "
                f"{np.shape(unknown[0])} from elsewhere. Combine the results first, and compute with them afterwards."
            )
        chosen = {i: x for i, x in enumerate(leaves) if isinstance(self._how[id(x)], str)}
        if chosen and workers_by_process(self._mesh, self._axis_name):
            program = self._program(tuple(self._how[id(x)] for x in chosen.values()))
            chosen = dict(zip(chosen, jax.block_until_ready(program(list(chosen.values()))), strict=True))
        return treedef.unflatten([chosen.get(i, x) for i, x in enumerate(leaves)])

    def _make_program(self, how: tuple[Combination, ...]) -> Any:
        # Each group has the n-th worker of every process.
        across = np.transpose(workers_by_process(self._mesh, self._axis_name) or []).tolist()
        fn = functools.partial(combine, how=how, axis_name=self._axis_name, groups=across)
        return jax.jit(shard_map_any_mesh(fn, self._mesh, PartitionSpec(), PartitionSpec(), check_vma=False))
