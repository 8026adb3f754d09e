"""Combines the workers' results of a step by their kind, within each process and, on request, across processes.

A kind, of which `how` has one for each result, is "sum", "mean", "max", "min", "first" (the first worker's value), or the
axis along which the workers' rows are concatenated. `pool_all()` computes the results at the positions `pooled` from totals
over all processes.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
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
_SHARE = (
    "one host's share of a sum over the batch. step.all_reduce(results), which all hosts must call, gives the whole "
    "batch's, and its attribute .local is this host's"
)
_COLLECTIVES: dict[Combination, Any] = {"sum": lax.psum, "mean": lax.psum, "max": lax.pmax, "min": lax.pmin}


def workers_by_process(mesh: Mesh, axis_name: str) -> Groups:
    """Returns the workers of each process. One that spans several processes counts for the first."""
    by_worker = np.moveaxis(mesh.devices, mesh.axis_names.index(axis_name), 0)
    first_devices = by_worker.reshape(mesh.shape[axis_name], -1)[:, 0]
    processes = np.array([x.process_index for x in first_devices])
    groups = [np.flatnonzero(processes == n).tolist() for n in np.unique(processes)]
    return groups if len(groups) > 1 else None


def combine(xs: Sequence[Any], how: Sequence[Combination], axis_name: str, groups: Groups) -> list[Any]:
    """Combines one worker's statistics with those of its group, inside `shard_map`. Other arrays stay as they are."""
    size = len(groups[0]) if groups else lax.axis_size(axis_name)

    def reduce(x: jax.Array, kind: Combination) -> jax.Array:
        if isinstance(kind, int):  # the axis of its rows
            return x
        if kind == "first":
            firsts = np.array([group[0] for group in groups or [[0]]])
            is_first = jnp.any(lax.axis_index(axis_name) == firsts)
            return x if size == 1 else broadcast_from(x, is_first, (axis_name,), groups)
        # Collectives take no booleans, and sums in 16 bits would lose counts.
        is_float = jnp.issubdtype(x.dtype, jnp.inexact)
        wide = x.astype(jnp.promote_types(x.dtype, jnp.float32 if is_float or kind == "mean" else jnp.int32))
        total = _COLLECTIVES[kind](wide, axis_name, axis_index_groups=groups) if size > 1 else wide
        if kind != "mean":
            return total.astype(x.dtype)
        return (total / size).astype(x.dtype if is_float else wide.dtype)

    return list(map(reduce, xs, how, strict=True))


def _pick(compute: Callable[[], list[Any]], index: int) -> Any:
    return compute()[index]


class HostShare:
    """Stands for a sum over the batch of which a process has only its workers' part. `step.all_reduce` completes it.

    Attributes:
      local: that part.
    """

    def __init__(self, local: jax.Array):
        self.local = local

    def __repr__(self) -> str:
        return f"<{_SHARE}>"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"{name!r} was asked of {_SHARE}.")

    def __format__(self, spec: str) -> str:
        return self._refuse() if spec else repr(self)

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise TypeError(f"this result of the step is {_SHARE}.")

    __array__ = __bool__ = __float__ = __int__ = __index__ = __round__ = __getitem__ = __neg__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = __mod__ = __pow__ = _refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rmod__ = __rpow__ = _refuse
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse


class Statistics:
    """Remembers how each result of a step is combined over the processes, for as long as the user holds it."""

    def __init__(self, mesh: Mesh, axis_name: str):
        self._mesh, self._axis_name, self._groups = mesh, axis_name, workers_by_process(mesh, axis_name)
        self._how: dict[int, Combination | Callable[[], Any]] = {}
        self._program = functools.cache(self._make_program)

    def remember(
        self,
        results: PyTree,
        how: Sequence[Combination],
        pooled: Sequence[int],
        pool_all: Callable[[], list[Any]],
    ) -> Any:
        """Records `how` to all-reduce each result, and returns them with each per-host sum wrapped in a `HostShare`."""
        leaves, treedef = jax.tree.flatten(results)
        # The user hands a result back for its all-reduce, so each is known by its identity for as long as it lives.
        for i, (x, kind) in enumerate(zip(leaves, how, strict=True)):
            self._how[id(x)] = functools.partial(_pick, pool_all, pooled.index(i)) if i in pooled else kind
            weakref.finalize(x, self._how.pop, id(x), None)
            leaves[i] = HostShare(x) if self._groups and kind == "sum" else x
        return treedef.unflatten(leaves)

    def across_processes(self, tree: PyTree) -> Any:
        """Combines results that are already combined within each process."""
        leaves, treedef = jax.tree.flatten(tree)
        leaves = [x.local if isinstance(x, HostShare) else x for x in leaves]
        if unknown := [x for x in leaves if id(x) not in self._how]:
            raise ValueError(
                f"all_reduce must get arrays as the step has returned them, got a {type(unknown[0]).__name__} of shape "
                f"{np.shape(unknown[0])} from elsewhere. Combine the results first, and compute with them afterwards."
            )
        # A statistic has the name of its reduction, or a function that pools it. Rows have neither.
        reductions = [self._how[id(x)] for x in leaves]
        combined = {i: x for i, x in enumerate(leaves) if isinstance(reductions[i], str)}
        if combined and self._groups:
            program = self._program(tuple(reductions[i] for i in combined))
            totals = jax.block_until_ready(program(list(combined.values())))
            combined = dict(zip(combined, totals, strict=True))
        combined |= {i: compute() for i, compute in enumerate(reductions) if callable(compute)}
        return treedef.unflatten([combined.get(i, x) for i, x in enumerate(leaves)])

    def _make_program(self, how: tuple[Combination, ...]) -> Any:
        # Each group has the n-th worker of every process.
        across = np.transpose(self._groups or []).tolist()
        fn = functools.partial(combine, how=how, axis_name=self._axis_name, groups=across)
        return jax.jit(shard_map_any_mesh(fn, self._mesh, PartitionSpec(), PartitionSpec(), check_vma=False))
