"""Chooses how a loss is split: by the rule that keeps its results, or as the mean of the parts' own losses.

A part is one worker's micro-batch, and rows are the examples of the batch. A `Program` is the traced loss as a graph, whose
outputs are the loss and the gradients (the linear outputs, which are averaged over the parts) and then the other results:
auxiliary values and new state. A value's degree is the power of the batch size with which it grows, so that a sum has 1 and
a mean 0. Counts are totals over the batch that are needed before the forward pass, such as the number of targets. Pending
values are the parts' results that `finish` combines after the backward pass.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh

from _scape_common._compat import warn
from _scape_common.adapters.micro_batches import relative_weight, scale_by_share
from _scape_common.collectives import low_latency
from _scape_common.mesh.axis import assume_replicated
from _scape_common.split.evaluator import ById, Evaluator
from _scape_common.split.graph import Reduction, SplitError, Value, is_float, is_integer
from _scape_common.split.liveness import Liveness, Pass
from _scape_common.split.plan import Plan
from _scape_common.split.stages import Combination, Split, SplitLoss
from _scape_common.split.tracing import Program, Tracing
from _scape_common.typing import Batch, PyTree

_LOSS = -1  # its key among the values that `finish` combines
Weight = Callable[[Batch], Any] | None


def split_loss(
    fn: Callable[[Any, Any], Any],
    model: PyTree,
    batch: Batch,
    split: Split,
    mesh: AbstractMesh | None,
    *,
    weight: Weight = None,
    has_results: bool = True,
    local_statistics: bool = False,
    is_outside: bool = False,
    is_per_worker: bool = False,
) -> SplitLoss:
    """Traces a loss for the workers and micro-batches of `split`.

    Args:
      fn: ((trained, rest), batch) -> (loss, gradients of trained, (auxiliary values, new state)).
      model, batch: its arguments on one worker, or on all if the caller `is_outside` of `shard_map`.
      mesh: the global mesh, or None to trace in the caller's `shard_map`.
      weight: the loss function's `batch_weight`, which declares it a weighted mean of its rows.
      has_results: whether it may have auxiliary values or state.
      local_statistics: whether each worker uses its own statistics of the batch.
      is_per_worker: whether the user has written the loss for one worker, as under `pmap`.

    Raises:
      ValueError: no part can compute its share of the results without the other parts' rows.
    """
    # A single part needs no analysis, and nor does a loss that states its weight and has no other results.
    is_declared = split.parts == 1 or (weight is not None and not has_results)
    if is_declared and not is_outside:
        return _MeanOfParts(split, model, program=None, weight=weight, fn=fn)
    row_axes = [None] * len(jax.tree.leaves(model)) + [0] * len(jax.tree.leaves(batch))
    tracing = Tracing(fn, (model, batch), row_axes, split.workers, mesh)
    whole = tracing.rows * (1 if is_outside else split.num_workers)
    is_local = local_statistics or is_per_worker
    mean_of_parts = functools.partial(_mean_of_parts, tracing, whole // split.parts, split, model, weight)
    if is_declared and (loss := mean_of_parts(whole=None)):
        return loss
    try:
        tracing.trace(whole)
    except Exception:  # it may be written for the rows of a part
        if loss := mean_of_parts(whole=None):
            return loss
        raise
    # Split the loss exactly. If that is refused, average the parts' own losses where the settings allow it.
    program = None
    try:
        program = tracing.global_program(whole, split.accumulate)
        # With collectives of its own, or with a fixed divisor under pmap, the loss says itself how the workers share it.
        is_shared_by_hand = program.graph.communicates or (
            is_per_worker and program.graph.outputs[0].degree > 0
        )
        if is_shared_by_hand and (loss := mean_of_parts(program)):
            return loss
        return _GlobalLoss(split, model, program, is_local)
    except SplitError as error:
        if program and not is_per_worker and _is_loss_exact(program, is_local):
            raise ValueError(
                f"an auxiliary value or a state of the loss function {error}, which no worker can do with its own rows. "
                "Return a value for each row, and reduce that outside of the loss function."
            ) from error
        if (is_local or weight is not None) and (loss := mean_of_parts(program)):
            if weight is None and not is_per_worker:
                warn(f"the loss function {error}, so each worker also divides by its own counts.")
            return loss
        raise ValueError(
            f"the loss function {error}. Each worker and micro-batch has only {whole // split.parts} of the {whole} rows, "
            "so the results could differ from those of the whole batch. If the rows lie along another axis than the first, "
            "move it there, or name it by batch_axis= of value_and_grad. If it adds up chunks, cut them along the sequence, "
            "or by jnp.split into a fixed number that divides those rows' tokens. What is meant for those rows alone "
            "goes into a jax.shard_map."
        ) from error


def _is_loss_exact(program: Program, is_local: bool) -> bool:
    """Returns whether the loss and its gradients could be split, if there were no other results."""
    count = len(jax.tree.leaves(program.trace.like[:2]))
    try:
        graph = dataclasses.replace(program.graph, outputs=program.graph.outputs[:count])
        Plan(graph, num_linear=count, model=(), is_local=is_local)
    except SplitError:
        return False
    return True


class _GlobalLoss(SplitLoss):
    """Gives the results of the global batch, by a `Plan`."""

    program: Program

    def __init__(self, split: Split, model: PyTree, program: Program, is_local: bool):
        super().__init__(split, model, program)
        graph, self._is_local = program.graph, is_local
        self._linear = jax.tree.structure(program.trace.like[:2])
        first_trained = len(graph.consts)
        trained = graph.inputs[first_trained:][: len(jax.tree.leaves(model[0]))]
        # Frozen weights cost as much as trained ones, so nothing that needs them is computed twice.
        matrices = [x for x in graph.inputs if not x.has_rows and is_float(x) and x.aval.ndim > 1]
        self._plan = Plan(graph, self._linear.num_leaves, trained + matrices, is_local)
        self._others = graph.outputs[self._linear.num_leaves :]
        self.row_axes = [x.axis for x in self._others]
        self._from_passes = [x for x in self._others if x in self._plan.main.outputs]
        self._how: dict[int, Combination] = {x.id: op.kind for x, op in graph.reductions.items()}

    def sum_counts(self, inputs: list[Any], batch: Batch, share: Any = None) -> ById:
        """Runs each counting pass on all micro-batches, and returns the totals over the batch by their reductions' ids."""

        def count(task: Pass, counts: ById, batch: Batch, part: jax.Array) -> ById:
            return Evaluator(task, part, self.split.accumulate, totals=counts)(
                [*inputs, *jax.tree.leaves(batch)]
            )[1]

        counts: ById = {}
        for task in self._plan.counting:
            of_parts = self.split.map_micro_batches(functools.partial(count, task, counts), batch)
            counts = counts | self.split.combine(of_parts, self._how)
        return counts

    def _run_part(
        self, inputs: list[Any], counts: ById, batch: Batch, part: jax.Array
    ) -> tuple[Any, ById, Any]:
        """Returns a micro-batch's (loss, gradients), its pending values, and None since all parts weigh the same."""
        evaluate = Evaluator(self._plan.main, part, self.split.accumulate, self._estimate, counts)
        outputs, collected = evaluate([*inputs, *jax.tree.leaves(batch)])
        linear_outputs = self.program.graph.outputs[: self._linear.num_leaves]
        terms = self._linear.unflatten([outputs[x] for x in linear_outputs])
        return terms, collected | {_result_key(x): outputs[x] for x in self._from_passes}, None

    def _estimate(self, op: Reduction, x: jax.Array) -> jax.Array:
        """Returns what stands for a reduction's total in the passes, all-reducing it if they need it exact."""
        parts = self.split.parts
        if op.outputs[0] in self._plan.exact and not self._is_local:
            x = Split(self.split.workers, accumulate=1).combine({0: x[None]}, {0: op.kind})[0]
            parts = self.split.accumulate
        return x * parts if op.kind == "sum" and parts > 1 else x

    def finish(
        self, inputs: list[Any], counts: ById, pending: ById, loss: Any = None
    ) -> tuple[Any, list[Any]]:
        """Combines the pending values over all parts, and returns the mean loss and the leaves of the other results."""
        how = self._how | {_result_key(x): "mean" if x.axis is None else x.axis for x in self._from_passes}
        loss, totals = _combine_with_loss(self.split, pending, how, loss)
        # The final pass computes results without rows from the totals, so it never reads the batch.
        batch = [None] * (len(self.program.graph.inputs) - len(inputs))
        outputs, _ = Evaluator(self._plan.final, jnp.int32(0), totals=counts | totals)([*inputs, *batch])
        replicated = {x: assume_replicated(y, self.split.axes) for x, y in outputs.items()}
        return loss, [replicated[x] if x in replicated else totals[_result_key(x)] for x in self._others]


def _result_key(x: Value) -> int:
    """Returns a result's key among the pending values. It may be a reduction too, whose key is its id."""
    return _LOSS - 1 - x.id


class _MeanOfParts(SplitLoss):
    """Lets each part compute the loss of its own rows, by `program` or by calling `fn`, and averages these by their weights.

    Args:
      how: the combination of each of the other results. By default a single part has them all.
    """

    def __init__(
        self,
        split: Split,
        model: PyTree,
        program: Program | None,
        weight: Weight,
        how: Sequence[Combination] = (),
        fn: Any = None,
    ):
        super().__init__(split, model, program)
        self._weight, self._how, self._fn = weight, dict(enumerate(how)), fn
        self.row_axes = [x if isinstance(x, int) else None for x in how]

    def sum_counts(self, inputs: list[Any], batch: Batch, share: Any = None) -> Any:
        """Returns the workers' mean batch weight, or None if there are no weights. `share` is this one's over that mean."""
        if self._weight is None or (weight := self._weight(batch)) is None:
            return None
        weight = jnp.asarray(weight, jnp.float32)
        if share is not None:
            return relative_weight(weight, share)
        if not self.split.axes:
            return weight
        return low_latency.psum(weight, self.split.axes) / self.split.num_workers

    def _run_part(
        self, inputs: list[Any], counts: Any, batch: Batch, part: jax.Array
    ) -> tuple[Any, ById, Any]:
        """Returns a micro-batch's (loss, gradients), its other results by position, and its relative weight or None."""
        if self.program is None:
            loss, grads, results = self._fn(self._unflatten_model(inputs), batch)
            others, self._results = jax.tree.flatten(results)
        else:
            arguments = [*inputs, *jax.tree.leaves(batch)]
            outputs = self.program.run_alone(arguments, part, self.program.graph.draws)
            linear = jax.tree.structure(self.program.trace.like[:2])
            loss, grads = linear.unflatten(outputs[: linear.num_leaves])
            others = outputs[linear.num_leaves :]
        pending = dict(enumerate(others))
        if counts is None or self._weight is None:
            return (loss, grads), pending, None
        # The caller scales the loss and the gradients by this part's share of the batch's weight.
        share = relative_weight(self._weight(batch), counts)
        means = {i: x for i, x in pending.items() if self._how.get(i) == "mean"}
        return (loss, grads), pending | scale_by_share(means, share * self.split.accumulate), share

    def finish(
        self, inputs: list[Any], counts: Any, pending: ById, loss: Any = None
    ) -> tuple[Any, list[Any]]:
        how = {i: self._how.get(i, "first") for i in pending}
        loss, results = _combine_with_loss(self.split, pending, how, loss)
        return loss, [results[i] for i in range(len(results))]


def _combine_with_loss(
    split: Split, pending: ById, how: dict[int, Combination], loss: Any
) -> tuple[Any, ById]:
    """Combines the pending values, and averages the workers' losses in the same all-reduce."""
    how = how | {_LOSS: "mean"}
    if loss is None:
        return None, split.combine(pending, how)
    widened = jnp.asarray(loss, jnp.promote_types(loss.dtype, jnp.float32))
    # A mean divides by the number of parts, but this loss is already the mean of the worker's micro-batches.
    totals = split.combine(pending | {_LOSS: widened[None] * split.accumulate}, how)
    return totals.pop(_LOSS).astype(loss.dtype), totals


def _mean_of_parts(
    tracing: Tracing, rows: int, split: Split, model: PyTree, weight: Weight, whole: Program | None
) -> SplitLoss | None:
    """Returns the mean of the losses of `rows` rows each, or None if the function does not run on so few.

    Args:
      whole: the program for the global batch, which shows how to combine the other results. Without it that is guessed.
    """
    try:
        program = tracing.part_program(rows)
    except Exception:
        return None
    loss_like, grads_like, (aux_like, _) = program.trace.like
    first = len(jax.tree.leaves((loss_like, grads_like)))  # of the other results
    others = program.graph.outputs[first:]
    if split.parts == 1 or not others:
        return _MeanOfParts(split, model, program, weight, ["first"] * len(others))
    if whole:
        # If the loss is a sum too, as with a fixed divisor for each device, floats are averaged like the loss.
        how = classify_results(whole, averages_floats=whole.graph.outputs[0].degree > 0)[first:]
    else:
        how = _guess_combinations(tracing, program, rows)[first:]
    # The states follow the auxiliary values. Adding the parts' states would add their old values too.
    for i in range(len(jax.tree.leaves(aux_like)), len(others)):
        if how[i] == "sum":
            how[i] = "mean" if is_float(others[i]) else "first"
    return _MeanOfParts(split, model, program, weight, how)


def classify_results(program: Program, *, averages_floats: bool = False) -> list[Combination]:
    """Returns for each output how to combine the parts' results: its row axis, or "sum", "mean", "max", "min" or "first"."""
    graph = program.graph
    liveness = Liveness(graph)
    depends_on = {
        kind: liveness.followers(x for x, op in graph.reductions.items() if op.kind == kind)
        for kind in ("sum", "max", "min")
    }

    def classify(x: Value) -> Combination:
        if x.axis is not None:
            return x.axis
        kinds = [kind for kind, values in depends_on.items() if x in values]
        if kinds in (["max"], ["min"]):
            return kinds[0]
        if x.degree == 1 and not (is_float(x) and averages_floats):
            return "sum"
        return "mean" if is_float(x) else "first"

    return [classify(x) for x in graph.outputs]


def _guess_combinations(tracing: Tracing, program: Program, rows: int) -> list[Combination]:
    """Guesses how to combine each output: concatenate rows, add integers that depend on the batch, and average floats."""
    graph = program.graph
    try:  # An output's rows lie along the axis that grows in a trace with twice as many.
        twins = jax.tree.leaves(next(tracing.part_traces(2 * rows)).like)
    except Exception:  # it is written for this number of rows
        twins = []
    from_batch = Liveness(graph).followers(graph.inputs[-tracing.num_row_leaves :], through_rows=True)

    def guess(i: int, x: Value) -> Combination:
        shape = twins[i].shape if i < len(twins) else x.aval.shape
        if shape != x.aval.shape:
            return next(d for d, (n, m) in enumerate(zip(x.aval.shape, shape, strict=True)) if n != m)
        if is_integer(x) and x in from_batch:
            return "sum"
        return "mean" if is_float(x) else "first"

    return [guess(i, x) for i, x in enumerate(graph.outputs)]
