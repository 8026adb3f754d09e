"""Computes a step's statistics from totals: over a process's workers in the step, and over all workers on request.

`terms` are one worker's results of the reductions over the batch, and `finish(terms, total)` computes the statistics, given
a function that completes one reduction. `groups` lists the workers of each process, and is None for all workers together.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, PartitionSpec

from _scape_common.arrays.trees import drop_leading_axis
from _scape_common.mesh.user_mesh import on_mesh, prepend_worker_axes, shard_map_workers, typed_spec
from _scape_common.split.graph import Reduction
from _scape_common.split.stages import Combination
from gasloc_jax._with_gossip.results import Groups, combine


class Pooling:
    """Pools the statistics of one program.

    Attributes:
      across_processes: what `within_process` has kept of all workers -> the statistics of the whole batch.
    """

    def __init__(self, mesh: Mesh, axis_name: str):
        self._mesh, self._axis_name = mesh, axis_name
        self.across_processes = jax.jit(self._across_processes)

    def within_process(self, finish: Callable[..., list[Any]], terms: Any, groups: Groups) -> tuple[Any, Any]:
        """Returns (statistics estimated from this process's rows, the inputs that `across_processes` needs later)."""

        def pool(groups: Groups, terms: Any) -> list[Any]:
            def total(op: Reduction, term: jax.Array) -> jax.Array:
                (x,) = combine([term], [op.kind], self._axis_name, groups)
                # One process's sum is scaled up to an estimate for all processes.
                return x * len(groups) if groups and op.kind == "sum" else x

            return finish(terms, total)

        kept: list[Any] = []
        if groups:
            kept, self._postponed = _postpone(functools.partial(pool, None), terms)
        return self._agree(pool(groups, terms), groups), kept

    def _agree(self, pooled: list[Any], groups: Groups) -> list[Any]:
        """Averages pooled statistics, which differ only by what they read of each worker's state."""
        how: list[Combination] = ["mean" if jnp.issubdtype(x.dtype, jnp.inexact) else "first" for x in pooled]
        return combine(pooled, how, self._axis_name, groups)

    def _across_processes(self, kept: list[jax.Array]) -> list[Any]:
        def on_worker(kept: list[jax.Array]) -> list[Any]:
            return self._agree(jax.core.eval_jaxpr(self._postponed, [], *drop_leading_axis(kept)), None)

        specs = [prepend_worker_axes(typed_spec(x), (self._axis_name,)) for x in kept]
        with on_mesh(self._mesh.abstract_mesh):
            return shard_map_workers(on_worker, (self._axis_name,), (specs,), PartitionSpec())(kept)


def _postpone(fn: Callable[[Any], list[Any]], argument: Any) -> tuple[list[Any], Jaxpr]:
    """Partially evaluates `fn`: runs what does not depend on `argument`, and returns (inputs, jaxpr) for the rest."""
    closed = jax.make_jaxpr(fn)(argument)
    dependent = set(closed.invars)
    now: list[JaxprEqn] = []
    later: list[JaxprEqn] = []
    for eqn in closed.eqns:
        if any(isinstance(x, Var) and x in dependent for x in eqn.invars):
            dependent.update(eqn.outvars)
            later.append(eqn)
        else:
            now.append(eqn)
    read_later = [x for eqn in later for x in eqn.invars] + list(closed.outvars)
    residuals = dict.fromkeys(x for x in read_later if isinstance(x, Var) and x not in dependent)
    later_invars = [*closed.invars, *residuals]
    first_half = closed.replace(eqns=now, outvars=later_invars)
    inputs = jax.core.eval_jaxpr(first_half, closed.consts, *jax.tree.leaves(argument))
    return list(map(jnp.asarray, inputs)), closed.replace(constvars=[], invars=later_invars, eqns=later)
