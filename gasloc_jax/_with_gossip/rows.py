"""Finds what a step's results and random draws have to do with the batch's rows, by the rule that splits a loss.

The step is traced into a `Graph` of `Value`s, on the global batch (`whole`) or on one worker's rows (`part`). A value's
followers are all that are computed from it, by default only as long as they have no rows. A result's kind says how the
workers' values are combined: "sum", "mean", "max", "min", "first", or the axis along which they are concatenated.
"""

import contextlib
import functools
import warnings
from collections.abc import Sequence
from typing import Any

from _scape_common.adapters.model_state import is_key, is_raw_key
from _scape_common.split.graph import Graph, Nested, Op, Value, is_backward, is_float, is_integer, reachable
from _scape_common.split.liveness import Liveness
from _scape_common.split.loss import classify_results
from _scape_common.split.row_indices import COPIES
from _scape_common.split.stages import Combination
from _scape_common.split.tracing import Program, Tracing
from gasloc_jax._with_gossip.empty_workers import guard_divisions


class Rows:
    """Analyzes a step (state, values) -> (new state, results), whose arguments' rows lie along `row_axes`.

    Attributes:
      count: the number of rows.
      whole: the step on the global batch, or the error that says why that cannot be analyzed.
    """

    def __init__(self, tracing: Tracing, row_axes: Sequence[int | None], num_state: int, num_workers: int):
        self._tracing, self._row_axes, self.count = tracing, row_axes, tracing.rows
        self.num_state, self.num_workers = num_state, num_workers
        self.whole: Program | Exception
        try:
            with warnings.catch_warnings(action="ignore"):  # they would be about a program that never runs
                self.whole = tracing.global_program(tracing.rows)
        except Exception as error:  # as for a step that is written for one worker's rows
            self.whole = error

    @functools.cached_property
    def part(self) -> Program | None:
        """Returns the step on one worker's rows, or None if it needs the global mesh."""
        return self.program_for(self.count // self.num_workers)

    def program_for(self, rows: int) -> Program | None:
        with contextlib.suppress(Exception):
            return self._tracing.part_program(rows)
        return None

    def state(self, graph: Graph) -> list[Value]:
        return _arguments(graph)[: self.num_state]

    def _batch(self, graph: Graph) -> list[Value]:
        return [x for x, axis in zip(_arguments(graph), self._row_axes, strict=True) if axis is not None]

    @staticmethod
    def backward(graph: Graph) -> set[Value]:
        """Returns the values of backward passes. The names inside a loop do not repeat those around it."""

        def find(op: Op) -> list[Value]:
            if is_backward(op.names):
                return op.inner if isinstance(op, Nested) else op.outputs
            inner_ops = [inner for body in getattr(op, "bodies", ()) for inner in body]
            return [x for inner in inner_ops for x in find(inner)]

        return {x for op in graph.ops for x in find(op)}

    def guarded(self, graph: Graph) -> Graph:
        """Returns the graph for a worker that may have no targets, which is `graph` itself if it divides by no count."""
        return guard_divisions(graph, self._batch(graph), self.state(graph), self.backward(graph))

    @functools.cached_property
    def divides_by_count(self) -> bool:
        """Returns whether the step on one worker's rows trains on a masked mean, or the like."""
        return self.part is not None and self.guarded(self.part.graph) is not self.part.graph

    def combinations(self, results: Sequence[Any]) -> list[Combination]:
        """Returns how each of one worker's results is combined with the others'."""

        def choose(x: Any, kind: Combination | None) -> Combination:
            if is_raw_key(x) or (is_key(x) and not x.shape):
                return "first"
            # loss[None] is the way to get each worker's value.
            if x.shape == (1,) and not isinstance(kind, int):
                return 0
            return kind or (0 if x.shape else "mean")

        return list(map(choose, results, self.kinds or [None] * len(results), strict=True))

    @functools.cached_property
    def kinds(self) -> list[Combination | None]:
        """Returns the axis of each result that has rows, the kind of each statistic of the batch, and else None."""
        if not isinstance(self.whole, Program):
            return self._guess_kinds() if self.part else []
        graph, liveness = self.whole.graph, Liveness(self.whole.graph)
        reduced = liveness.followers(graph.reductions)
        gradients = liveness.followers(self.backward(graph).intersection(graph.reductions))

        def kind_of(x: Value, kind: Combination) -> Combination | None:
            # The number of rows is a sum too.
            is_statistic = kind == "sum" or x in reduced
            if x.axis is not None or (is_statistic and x not in gradients):
                return "mean" if kind == "first" else kind
            is_counter = not x.aval.shape and not is_float(x) and x not in reduced  # as the step's number is
            return "first" if is_counter else None

        return list(map(kind_of, graph.outputs, classify_results(self.whole), strict=True))[self.num_state :]

    def _guess_kinds(self) -> list[Combination | None]:
        """Returns "sum" for each of the step's results that is a count, and None for the others.

        A count is a scalar: an integer that depends on the batch, or a sum that depends on the batch and not on the model.
        """
        assert self.part is not None
        graph, liveness = self.part.graph, Liveness(self.part.graph)
        from_batch = liveness.followers(self._batch(graph), through_rows=True)
        from_model = liveness.followers(self.state(graph), through_rows=True)
        sums = {x for x in from_batch - from_model if x.name == "reduce_sum"}
        sums = reachable(sums, lambda x: [y for y in liveness.readers[x] if y.name in ("add", *COPIES)])

        def is_count(x: Value) -> bool:
            return not x.aval.shape and (x in sums or (is_integer(x) and x in from_batch))

        return ["sum" if is_count(x) else None for x in graph.outputs[self.num_state :]]

    def needs_trace(self) -> bool:
        """Returns whether `part` must run in place of the step, to change its draws or its divisions."""
        if isinstance(self.whole, Program):  # which spares most steps that trace
            graph = self.whole.graph
            if not graph.draws and self.guarded(graph) is graph:
                return False
        if self.part is None:
            return False
        return bool(self.shared_draws(self.part.graph)) or self.divides_by_count

    def shared_draws(self, graph: Graph) -> set[Value]:
        """Returns the random draws whose key the step makes or closes over, so that all workers would get the same noise.

        A draw that never changes and has no rows is a constant of the model, and is left out.
        """
        arguments, liveness = _arguments(graph), Liveness(graph)
        per_worker = self._batch(graph) + [x for x in arguments if is_key(x.aval) or is_raw_key(x.aval)]
        # The same draws in the global batch's graph show which of them have rows.
        global_draws = self.whole.graph.draws if isinstance(self.whole, Program) else []
        for_rows = set()
        if len(global_draws) == len(graph.draws):
            for_rows = {x for x, y in zip(graph.draws, global_draws, strict=True) if y.has_rows}
        changing = liveness.followers(arguments, through_rows=True) & set(graph.draws)
        return (for_rows | changing) - liveness.followers(per_worker, through_rows=True)


def _arguments(graph: Graph) -> list[Value]:
    return graph.inputs[len(graph.consts) :]
