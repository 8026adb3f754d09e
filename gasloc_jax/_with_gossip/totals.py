"""Computes a step's statistics from the totals of their reductions, since a mean of ratios is no ratio of sums.

Each worker runs the graph of the global batch, and takes all others to have its rows. That gives its local update, and its
terms of each reduction. These are added over the workers, and the few operations that follow them are run again.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from _scape_common.split.chunks import check_chunks
from _scape_common.split.evaluator import ById, Evaluator
from _scape_common.split.graph import Reduction, SplitError, Value, reachable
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
        outputs, _ = Evaluator(self.final, worker, estimate=total, totals=totals, own_draws=self.draws)(
            inputs
        )
        return [outputs[x] for x in self.final.outputs]


def plan_totals(rows: Rows) -> Totals | None:
    """Returns the passes, or None if adding or averaging the workers' own results is as good, or all that can be done."""
    if isinstance(rows.whole, Exception) or rows.num_workers == 1:
        return None
    graph, count = rows.whole.graph, rows.num_state
    liveness, outputs, backward = Liveness(graph), graph.outputs, rows.backward(graph)

    def can_run(values: list[Value], checks_chunks: bool = True) -> bool:
        try:
            if checks_chunks:
                check_chunks(liveness, values)
            found = [graph.reductions.get(x) for x, _ in liveness.make_pass(values).live]
        except SplitError:
            return False
        return not any(
            op and (op.in_while or op.is_assumed) and op.outputs[0] not in backward for op in found
        )

    # What grows with the batch would be W times as large in the graph as on the worker's rows.
    growing = {old: new for old, new in zip(rows.state(graph), outputs, strict=False) if new.degree}
    of_backward = reachable(backward, lambda x: liveness.readers[x] if x.has_rows else ())
    gradients = of_backward & set(graph.reductions)
    # A counter in the state is each worker's own. The weights may be read, as by a penalty, however their gradients grow.
    apart = liveness.followers(gradients)
    apart |= liveness.followers(old for old, new in growing.items() if new not in apart)
    statistics = [i for i, kind in enumerate(rows.kinds, count) if isinstance(kind, str)]
    pooled = [i for i in statistics if outputs[i] not in apart and outputs[i].aval.shape != (1,)]
    pooled = [i for i in pooled if not outputs[i].has_rows]  # as the last state of a scan over the rows has
    # A variance, or a sum of rows that were divided by their count, is computed again. The model's layers are not.
    again = reachable(
        set(graph.reductions) - gradients,
        lambda x: [y for y in liveness.readers[x] if not (y.has_rows and y.name in _PRODUCTS)],
    ) - liveness.followers(gradients, through_rows=True)
    given = {x for x in graph.reductions if x.inputs[0] not in again or len(x.inputs) > 1}
    inexact = liveness.followers([*_nonlinear(liveness), *set(graph.reductions) - given])
    # The totals of chunks that we cannot follow still say more than a mean of ratios.
    can_pool = functools.cache(lambda i: can_run([outputs[i]], checks_chunks=False))
    if not any(outputs[i] in inexact and can_pool(i) for i in pooled):
        return None
    pooled = list(filter(can_pool, pooled))
    final = liveness.make_pass([outputs[i] for i in pooled], given)

    others, unlike = set(range(len(outputs))) - set(pooled), liveness.followers(growing, through_rows=True)
    local = {i for i in others if outputs[i] in unlike or (outputs[i].degree and not outputs[i].has_rows)}
    for group in [range(count), *([i] for i in others if i >= count)]:
        local.update(() if can_run([outputs[i] for i in group]) else group)
    # The step on a worker's rows has the prints too.
    wanted = [outputs[i] for i in sorted(others - local)] + ([] if local else graph.effects)
    main = Liveness(rows.guarded(graph)).make_pass(wanted, collected=given & {x for x, _ in final.live})
    return Totals(main, final, pooled, local, rows.shared_draws(graph))


def _nonlinear(liveness: Liveness) -> list[Value]:
    """Returns the values that follow from reductions, but are neither the sum, mean nor extremum of the workers' own."""
    reductions = liveness.graph.reductions
    reduced = liveness.followers(reductions)
    extrema = liveness.followers(x for x, op in reductions.items() if op.kind != "sum")

    def is_linear(x: Value) -> bool:
        are_reduced = [y in reduced for y in x.inputs]
        if x.name in _COPIES or x in extrema:
            return x.name in _COPIES
        if x.name in ("mul", "div"):
            return x.degree in (0, 1) and not (all(are_reduced) if x.name == "mul" else are_reduced[1])
        return x.name in _SUMS and all(y.degree == x.degree for y in x.inputs)

    return [x for x in reduced - set(reductions) if not is_linear(x)]
