"""Computes a step's statistics from the totals of their reductions, since a mean of ratios is no ratio of sums.

Each worker runs the graph of the global batch, and takes all others to have its rows. That gives its local update, and its
terms of each reduction. These are added over the workers, and the few operations that follow them are run again.

A pass is the set of values that some outputs need. A value's readers are computed directly from it, and its followers in any
number of steps, by default without passing through rows. Its degree is the power of the batch size with which it grows, so
that a sum has 1 and a mean 0. An output is pooled if it is computed from the totals. W is the number of workers.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from _scape_common.split.chunks import check_chunks
from _scape_common.split.evaluator import ById, Evaluator
from _scape_common.split.graph import (
    Graph,
    Reduction,
    SplitError,
    Value,
    reachable,
)
from _scape_common.split.liveness import Liveness, Pass
from gasloc_jax._with_gossip.rows import Rows

_COPIES = ("copy", "convert_element_type", "reshape", "squeeze", "broadcast_in_dim", "stop_gradient")
_SUMS = ("add", "sub", "neg", "reduce_sum", "concatenate", "stack", "slice", "transpose")
_PRODUCTS = ("dot_general", "ragged_dot_general", "conv_general_dilated")


class Totals(NamedTuple):
    """Holds the two passes, whose inputs are those of the graph.

    Attributes:
      pooled: the positions of the outputs that `finish` computes.
      local: of those that only the step on a worker's rows gives, such as a counter of its tokens.
      draws: the random bits that each worker draws anew.
    """

    main: Pass
    final: Pass
    pooled: list[int]
    local: set[int]
    draws: set[Value]

    def run(self, inputs: Sequence[Any], worker: Any) -> tuple[list[Any], ById]:
        """Returns a worker's outputs, with None for the pooled and the local ones, and its terms of the reductions."""
        graph = self.main.liveness.graph
        estimate = lambda op, x: x * graph.num_workers if op.kind == "sum" else x  # noqa: E731
        outputs, terms = Evaluator(self.main, worker, estimate=estimate, own_draws=self.draws)(inputs)
        return [None if i in self.pooled else outputs.get(x) for i, x in enumerate(graph.outputs)], terms

    def finish(
        self, inputs: Sequence[Any], worker: Any, terms: ById, total: Callable[[Reduction, Any], Any]
    ) -> list[Any]:
        """Returns the pooled outputs, given a function that completes a reduction from a worker's term."""
        reductions = self.main.liveness.graph.reductions
        totals = {x.id: total(op, terms[x.id]) for x, op in reductions.items() if x.id in terms}
        evaluate = Evaluator(self.final, worker, estimate=total, totals=totals, own_draws=self.draws)
        outputs, _ = evaluate(inputs)
        return [outputs[x] for x in self.final.outputs]


def plan_totals(rows: Rows) -> Totals | None:
    """Plans the passes that compute statistics of the global batch, or returns None if no result needs or allows that."""
    if isinstance(rows.whole, Exception) or rows.num_workers == 1:
        return None
    graph = rows.whole.graph
    analysis = _Analysis(rows, graph)
    given = analysis.given_reductions()
    pooled = analysis.pooled_outputs(given)
    if not pooled:
        return None
    final = analysis.liveness.make_pass([graph.outputs[i] for i in pooled], given)

    others = [i for i in range(len(graph.outputs)) if i not in pooled]
    local = analysis.local_outputs(others)
    wanted = [graph.outputs[i] for i in others if i not in local]
    if not local:  # Otherwise the step on a worker's rows has the prints.
        wanted += graph.effects
    main = Liveness(rows.guarded(graph)).make_pass(wanted, collected=given & {x for x, _ in final.live})
    return Totals(main=main, final=final, pooled=pooled, local=local, draws=rows.shared_draws(graph))


class _Analysis:
    """Decides how each output of the global batch's graph is computed. Outputs go by their positions, the state first."""

    def __init__(self, rows: Rows, graph: Graph):
        self._rows, self._graph, self.liveness = rows, graph, Liveness(graph)
        self._backward = rows.backward(graph)
        of_backward = reachable(self._backward, lambda x: self.liveness.readers[x] if x.has_rows else ())
        self._gradients = of_backward & set(graph.reductions)
        # State that grows with the batch would be W times as large in the graph as on the worker's rows.
        old_and_new = zip(rows.state(graph), graph.outputs, strict=False)
        self._growing = {old: new for old, new in old_and_new if new.degree}

    def given_reductions(self) -> set[Value]:
        """Returns the reductions whose totals the final pass is given.

        It computes the others again, such as a variance, or a sum of rows that were divided by their count.
        """

        def cheap_readers(x: Value) -> list[Value]:  # The model's layers are not run again.
            return [y for y in self.liveness.readers[x] if not (y.has_rows and y.name in _PRODUCTS)]

        reductions = set(self._graph.reductions)
        recomputed = reachable(reductions - self._gradients, cheap_readers)
        recomputed -= self.liveness.followers(self._gradients, through_rows=True)
        return {x for x in reductions if x.inputs[0] not in recomputed or len(x.inputs) > 1}

    def pooled_outputs(self, given: set[Value]) -> list[int]:
        """Returns the statistics to compute from totals, or none if the workers' own would combine to the same."""
        outputs, candidates = self._graph.outputs, self._statistics_of_the_batch()
        recomputed = set(self._graph.reductions) - given
        inexact = self.liveness.followers([*_nonlinear(self.liveness), *recomputed])
        # The totals of chunks that we cannot follow still say more than a mean of ratios.
        can_pool = functools.cache(lambda i: self._can_run([i], checks_chunks=False))
        gains = any(outputs[i] in inexact and can_pool(i) for i in candidates)
        return list(filter(can_pool, candidates)) if gains else []

    def _statistics_of_the_batch(self) -> list[int]:
        """Returns the indices of the outputs that reduce the batch, and do not follow from a worker's gradients."""
        # A counter in the state is each worker's own. Weights may be read, as by a penalty, however their gradients grow.
        per_worker = self.liveness.followers(self._gradients)
        counters = [old for old, new in self._growing.items() if new not in per_worker]
        per_worker |= self.liveness.followers(counters)

        def is_of_the_batch(x: Value) -> bool:
            # loss[None] asks for each worker's value, and the last state of a scan over the rows has rows.
            return x not in per_worker and x.aval.shape != (1,) and not x.has_rows

        kinds = enumerate(self._rows.kinds, self._rows.num_state)
        return [i for i, kind in kinds if isinstance(kind, str) and is_of_the_batch(self._graph.outputs[i])]

    def local_outputs(self, among: list[int]) -> set[int]:
        """Returns the outputs that the graph cannot give a worker, so that the step must run on its rows."""
        outputs, num_state = self._graph.outputs, self._rows.num_state
        of_growing = self.liveness.followers(self._growing, through_rows=True)
        local = {
            i for i in among if outputs[i] in of_growing or (outputs[i].degree and not outputs[i].has_rows)
        }
        state, results = range(num_state), [[i] for i in among if i >= num_state]
        for group in (state, *results):  # The state comes from one of the two as a whole.
            if not self._can_run(group):
                local.update(group)
        return local

    def _can_run(self, positions: Sequence[int], checks_chunks: bool = True) -> bool:
        """Returns whether a pass can compute these outputs, with a known total for each reduction of a forward pass."""
        values = [self._graph.outputs[i] for i in positions]
        try:
            if checks_chunks:
                check_chunks(self.liveness, values)
            live = self.liveness.make_pass(values).live
        except SplitError:
            return False
        reductions = filter(None, (self._graph.reductions.get(x) for x, _ in live))
        return all(op.outputs[0] in self._backward for op in reductions if op.in_while or op.is_assumed)


def _nonlinear(liveness: Liveness) -> list[Value]:
    """Returns the values that follow from reductions, but are neither the sum, mean nor extremum of the workers' own."""
    reductions = liveness.graph.reductions
    reduced = liveness.followers(reductions)
    extrema = liveness.followers(x for x, op in reductions.items() if op.kind != "sum")

    def is_linear(x: Value) -> bool:
        are_reduced = [y in reduced for y in x.inputs]
        if x.name in _COPIES:
            return True
        if x in extrema:
            return False
        if x.name == "mul":
            return x.degree in (0, 1) and not all(are_reduced)
        if x.name == "div":
            return x.degree in (0, 1) and not are_reduced[1]
        return x.name in _SUMS and all(y.degree == x.degree for y in x.inputs)

    return [x for x in reduced - set(reductions) if not is_linear(x)]
