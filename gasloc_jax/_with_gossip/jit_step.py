"""Jits one call of a step with gossip, in which each worker runs the user's step on its state and batch shard.

The mesh's other axes keep their types, so that XLA partitions the step over them as before.

`Rows` is the analysis of what the step does with the batch's rows. `rows.whole` is the step traced on the global batch, or
the error that prevented that, and `rows.part` is the step traced on one worker's rows. A statistic is a result that is
reduced over the workers, not concatenated. It is pooled if it is computed from totals over the workers, to which each adds
its terms. W is the number of workers.
"""

import functools
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Jaxpr, jaxprs_in_params
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common._compat import discharge_references, warn
from _scape_common.adapters.model_state import per_worker_key
from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.mesh.replica import axes_in, drop_axes, restrict_specs
from _scape_common.mesh.user_mesh import (
    constant_specs,
    on_mesh,
    shard_map_workers,
)
from _scape_common.split.graph import SplitError
from _scape_common.split.stages import Combination
from _scape_common.split.tracing import Program, Tracing
from _scape_common.typing import Shaped
from gasloc_jax._round.preflight import axes_of_collectives
from gasloc_jax._with_gossip.batch_args import batch_axis
from gasloc_jax._with_gossip.flat_step import FlatStep
from gasloc_jax._with_gossip.pooling import Pooling
from gasloc_jax._with_gossip.results import combine, workers_by_process
from gasloc_jax._with_gossip.rows import Rows
from gasloc_jax._with_gossip.stacked_batches import check_split_axis
from gasloc_jax._with_gossip.totals import Totals, plan_totals


class _CommunicationError(ValueError):
    """The step has a collective over the workers."""


class LocalProgram:
    """Builds the jitted (state, steps, constant state, values) -> (state, steps, (statistics, other results), kept).

    Both parts of the state are dicts of arrays by their index. Only the workers of one process communicate, to combine the
    statistics. These are typed as replicated, although each process has its own. On several processes,
    `kept` holds each worker's arrays from which `pooling` computes the pooled statistics of all.

    Args:
      state_specs, value_specs: the shardings of the state's arrays (W, ...) and of the step's other values.

    Attributes:
      jaxpr: once it is traced, a worker's, and the position among its arguments at which the state begins.
      how: then also the combination of each leaf of the step's result.
      pooled: the positions of those that are computed from totals.
    """

    def __init__(
        self,
        step: FlatStep,
        mesh: Mesh,
        axis_name: str,
        state_specs: Sequence[PartitionSpec],
        value_specs: Sequence[PartitionSpec],
    ):
        self._step, self._mesh, self._axis_name = step.without_jit(), mesh, axis_name
        self._state_specs, self._value_specs = list(state_specs), list(value_specs)
        self._rows: Rows | None = None
        self.jaxpr: tuple[Jaxpr, int]
        self.how: list[Combination]
        self.pooled: list[int]
        self.pooling = Pooling(mesh, axis_name)

    def jit(self, constant: Collection[int] = ()) -> Any:
        """Returns the program in which the arrays with the indices `constant` are neither donated nor returned."""

        def step_with_gossip(donated: Any, steps: jax.Array, kept: Any, values: Any) -> Any:
            with on_mesh(self._mesh.abstract_mesh):
                new, *others = self._run(jax.tree.leaves(donated | kept), steps, values)
            return {i: new[i] for i in donated}, *others

        shardings = {
            i: NamedSharding(self._mesh, x) for i, x in enumerate(self._state_specs) if i not in constant
        }
        results = (shardings, NamedSharding(self._mesh, PartitionSpec(self._axis_name)), None, None)
        return jax.jit(step_with_gossip, donate_argnums=(0, 1), out_shardings=results)

    def _run(self, *args: Any) -> Any:
        """Runs the step on each worker, and takes what it can from the global batch's graph if a statistic needs that."""
        leaves, _, values = args
        rows = self._rows = self._rows or self._analyze(leaves, values)
        check_split_axis(rows, self._axis_name)
        local, consts, estimates_totals = self._choose_local(rows, args)
        if isinstance(rows.whole, SplitError) and rows.divides_by_count:
            warn(
                f"the step {rows.whole}, so a masked mean among its results is the mean of the workers' own."
            )
        if (totals := plan_totals(rows)) is None:
            return self._map(local, consts, args, estimates_totals)
        assert isinstance(rows.whole, Program)
        _check_no_outer_references(rows.whole.trace.written)
        treedef, num_global = jax.tree.structure(rows.whole.trace.like), len(rows.whole.graph.consts)

        def step_with_terms(consts: list[Any], *args: Any) -> Any:
            """Returns the step's outputs, and this worker's terms of the statistics that are pooled over the workers."""
            global_consts, local_consts = consts[:num_global], consts[num_global:]
            inputs = jax.tree.leaves((global_consts, args))
            outputs, terms = totals.run(inputs, lax.axis_index(self._axis_name))
            local_outputs = jax.tree.leaves(local(local_consts, *args)) if totals.local else []
            outputs = [0.0 if x is None else x for x in outputs]  # The pooled ones are filled in later.
            outputs = [local_outputs[i] if i in totals.local else x for i, x in enumerate(outputs)]
            return *treedef.unflatten(outputs), terms

        return self._map(step_with_terms, rows.whole.consts() + consts, args, estimates_totals, totals)

    def _choose_local(self, rows: Rows, args: Any) -> tuple[Callable[..., Any], list[Any], bool]:
        """Returns one worker's step, its constants, and whether its sums are W times those of its rows.

        That is the step as it is, or else its trace without the workers' axis, with each worker's random numbers and counts.
        """

        def as_it_is(consts: list[Any], *args: Any) -> Any:
            return self._step(*args)

        # Only tracing the step under the workers' shard_map shows whether it runs there as it is.
        direct = jax.jit(lambda: self._map(as_it_is, [], args), inline=True)
        try:
            _check_annotations(direct.trace().jaxpr, self._axis_name)
        except _CommunicationError:
            raise
        except Exception as error:
            # A shard_map that was given the global mesh has the right body only for the global batch.
            program = rows.part or _whole_program(rows, error)
        else:
            if not rows.needs_trace() or rows.part is None:
                return as_it_is, [], False
            program = rows.part
        _check_no_outer_references(program.trace.written)
        results, draws = jax.tree.structure(program.trace.like), rows.shared_draws(program.graph)
        guarded = program._replace(graph=rows.guarded(program.graph))

        def take(*args: Any) -> Any:
            """Evaluates the traced step for this worker, with random numbers of its own and guarded divisions."""
            try:
                outputs = guarded.run_alone(jax.tree.leaves(args), lax.axis_index(self._axis_name), draws)
            except SplitError as error:
                raise ValueError(
                    f"the step {error}. Give each worker a batch on which the step runs alone."
                ) from error
            return results.unflatten(outputs)

        estimates_totals = program is not rows.part
        return take, program.consts(), estimates_totals

    def _analyze(self, leaves: Sequence[Any], values: Sequence[Any]) -> Rows:
        """Traces the step on one worker's state and the global batch, to find where its rows go."""
        name, workers = self._axis_name, self._mesh.shape[self._axis_name]
        state = [_struct_like(x, x.shape[1:], s[1:]) for x, s in zip(leaves, self._state_specs, strict=True)]
        of_values = [batch_axis(s, name) if name in axes_in(s) else None for s in self._value_specs]
        row_axes = [None] * len(state) + of_values

        def analyze(specs: Sequence[Any]) -> Rows:
            batch = [_struct_like(x, x.shape, s) for x, s in zip(values, specs, strict=True)]
            tracing = Tracing(self._step, (state, batch), row_axes, {name: workers}, self._mesh.abstract_mesh)
            return Rows(tracing, row_axes, len(state), workers)

        rows = analyze(self._value_specs)
        if isinstance(rows.whole, Program | SplitError) or name not in self._mesh.explicit_axes:
            return rows
        # A step that was written for one device may not type-check with sharded rows, as `x[arange(n), labels]` does not.
        replicated = analyze([drop_axes(s, (name,)) for s in self._value_specs])
        return replicated if isinstance(replicated.whole, Program) else rows

    def _map(
        self,
        take: Callable[..., Any],
        consts: list[Any],
        args: Any,
        estimates_totals: bool = False,
        totals: Totals | None = None,
    ) -> Any:
        """Runs one worker's step on all of them, and returns (new state, step counts, results, terms for other hosts).

        Args:
          take: maps (constants, state arrays, batch arrays) to the new state and the result, and with `totals` also to this
            worker's terms of the pooled statistics.
          args: the state arrays and step counts of all workers, and the global batch.
          estimates_totals: whether the sums of `take` are W times those of its rows.
        """
        name, traced_once = self._axis_name, jax.jit(take, inline=True)
        per_worker, groups = PartitionSpec(name), workers_by_process(self._mesh, name)

        def on_worker(consts: list[Any], leaves: Any, steps: jax.Array, values: Any) -> Any:
            """Takes one worker's step, and combines its statistics with those of the other workers of its process."""
            # A CPU would not update the state in place if these reshapes were fused into the optimizer.
            leaves = materialize_on_cpu(drop_leading_axis(leaves))
            worker = lax.axis_index(name)
            # Workers get the same arguments where these are not sharded, except that each needs its own random keys.
            values = [
                x if spec else per_worker_key(x, worker)
                for x, spec in zip(values, self._value_specs, strict=True)
            ]
            self.jaxpr = _trace_alone(traced_once, name, consts, leaves, values), len(consts)
            new, result, *terms = traced_once(consts, leaves, values)
            results, treedef = jax.tree.flatten(result)
            results = self._combine_statistics(results, groups, estimates_totals)
            kept: list[Any] = []
            self.pooled = []
            if totals:  # Statistics that are no sums of the workers' own are finished from the pooled terms.
                self.pooled = [i - len(leaves) for i in totals.pooled]
                inputs = [*consts[: len(totals.final.liveness.graph.consts)], *leaves, *values]
                finish = functools.partial(totals.finish, inputs, worker)
                pooled, kept = self.pooling.within_process(finish, terms[0], groups)
                for i, x in zip(self.pooled, pooled, strict=True):
                    results[i] = _share(x, len(groups)) if groups and self.how[i] == "sum" else x
            leaves = add_leading_axis(materialize_on_cpu(new))
            return leaves, steps + 1, _separate(treedef, results, self.how), add_leading_axis(kept)

        in_specs = (constant_specs(consts, (name,)), self._state_specs, per_worker, self._value_specs)
        mapped = shard_map_workers(
            on_worker, (name,), in_specs, (per_worker, per_worker, (PartitionSpec(), per_worker), per_worker)
        )
        leaves, steps, (statistics, others), kept = mapped(consts, *args)
        # The workers' rows are concatenated along the first axis, and go back to the axis that they had.
        axes = iter(x for x in self.how if isinstance(x, int))
        others = jax.tree.map(lambda x: jnp.moveaxis(x, 0, next(axes)), others)
        return leaves, steps, (statistics, others), kept

    def _combine_statistics(self, results: list[Any], groups: Any, estimates_totals: bool) -> list[Any]:
        """Notes `how` each of a worker's results is combined, and combines them over the workers of its process."""
        assert self._rows is not None
        self.how = self._rows.combinations(results)
        if estimates_totals:
            workers = lax.axis_size(self._axis_name)
            pairs = zip(results, self.how, strict=True)
            results = [_share(x, workers) if kind == "sum" else x for x, kind in pairs]
        return combine(results, self.how, self._axis_name, groups)


def _separate(treedef: Any, results: list[Any], how: list[Combination]) -> tuple[Any, Any]:
    """Returns a tree of the statistics, and one of the other results with the axis first along which they are joined."""
    pairs = list(zip(results, how, strict=True))
    statistics = [x if isinstance(kind, str) else None for x, kind in pairs]
    others = [None if isinstance(kind, str) else jnp.moveaxis(x, kind, 0) for x, kind in pairs]
    return treedef.unflatten(statistics), treedef.unflatten(others)


def _trace_alone(take: Any, axis_name: str, *args: Any) -> Jaxpr:
    """Returns one worker's jitted step as a jaxpr without references, and refuses what would connect it with the others."""
    try:
        closed = take.trace(*args).jaxpr
    except NameError as error:
        if not (match := re.search(r"unbound axis name: (\w+)", str(error))):
            raise
        raise _CommunicationError(
            f"the step communicates over the axis {match[1]!r}, as under pmap, but workers train alone between "
            "their exchanges. Give that axis the size 1 by passing "
            f"jax.vmap(step, None, None, axis_name={match[1]!r}, axis_size=1) to with_gossip."
        ) from error
    _check_no_worker_collectives(closed, axis_name)
    pure, written = discharge_references(closed)
    _check_no_outer_references(written)
    return pure


def _check_no_outer_references(written: list[Any]) -> None:
    if written:
        raise _CommunicationError(
            "the step writes to a reference that it closes over, but each worker needs its own. Pass it as an argument "
            "before the batch, and to step.init too."
        )


def _share(total: jax.Array, parts: int) -> jax.Array:
    return lax.div(total, jnp.asarray(parts, total.dtype))


def _struct_like(x: Shaped, shape: Sequence[int], spec: Any) -> jax.ShapeDtypeStruct:
    """Returns a ShapeDtypeStruct with the dtype of `x` and the given shape and spec."""
    mesh = jax.sharding.get_abstract_mesh()
    sharding = NamedSharding(mesh, restrict_specs(PartitionSpec(*spec), mesh.explicit_axes))
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)


class _AnnotationError(ValueError):
    """The step names the workers' axis in a sharding, which JAX does not take inside a worker."""


def _check_annotations(jaxpr: Jaxpr, axis_name: str) -> None:
    """Raises if the step inside the outer `shard_map` has a constraint or a `shard_map` that JAX would refuse later."""

    def check(jaxpr: Jaxpr, is_inside: bool) -> None:
        for eqn in jaxpr.eqns:
            is_annotation = eqn.primitive.name in ("sharding_constraint", "shard_map")
            if is_inside and is_annotation and _names_axis(eqn.params, axis_name):
                raise _AnnotationError(
                    f"the step's {eqn.primitive.name} names the workers' axis {axis_name!r}."
                )
            for called in jaxprs_in_params(eqn.params):
                check(called, is_inside or eqn.primitive.name == "shard_map")

    check(jaxpr, False)


def _names_axis(params: dict[str, Any], axis_name: str) -> bool:
    spec = getattr(params.get("sharding"), "spec", PartitionSpec())
    specs = [spec, *params.get("in_specs", ()), *params.get("out_specs", ())]
    return axis_name in params.get("newly_manual_axes", ()) or any(
        drop_axes(x, [axis_name]) != x for x in specs
    )


def _whole_program(rows: Rows, error: Exception) -> Program:
    """Returns the step on the global batch. If that has failed too, it raises the clearer `error`."""
    if isinstance(rows.whole, SplitError):
        raise _CommunicationError(
            f"the step {rows.whole}, but workers train alone between their exchanges."
        ) from rows.whole
    if isinstance(rows.whole, Exception):
        raise error from None
    return rows.whole


def _check_no_worker_collectives(jaxpr: Jaxpr, axis_name: str) -> None:
    if axis_name in axes_of_collectives(jaxpr):
        raise _CommunicationError(
            f"the step communicates over the workers' axis {axis_name!r}, but workers train alone between their exchanges. "
            "Remove its pmean or shard_map over that axis, and take gradients by jax.grad for an optimizer without that "
            "axis_name. A BatchNorm must not have it either."
        )
