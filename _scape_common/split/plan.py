"""Decides when each reduction over rows is completed, so that a step has as few collectives as its results allow.

- A gradient or a mean loss is linear in its sum over rows. Each part estimates that sum from its own rows, and the mean of
  the estimates is exact. That mean is left to the optimizer.
- A count needs no model. It is summed over all parts before the passes. Micro-batches cannot wait for each other, so they
  also run the model ahead for a count of finite values, and for a statistic that only other results need.
- Any other statistic that the passes need is all-reduced where it arises.
- What only auxiliary values or a model's state need is collected, and all-reduced at once after the passes.

Rows are the examples of the batch, and a part is one worker's micro-batch. A pass is the set of values that some outputs
need (its `live` ones), and it collects the part's results of reductions. `Liveness` builds passes, and knows each value's
readers, which are computed directly from it, and its followers, which are computed from it in any number of steps, by
default without passing through rows.
"""

from collections.abc import Collection, Iterable, Sequence

from _scape_common.split.chunks import check_chunks
from _scape_common.split.graph import Form, Graph, Value, is_float, is_integer, reachable
from _scape_common.split.liveness import Key, Liveness, Pass, refusal
from _scape_common.split.row_rules import PRODUCTS

_LINEAR = {
    *("add", "add_any", "sub", "neg", "reduce_sum", "cumsum", "fft", "real", "imag", "conj", "complex"),
    *("copy", "name", "stop_gradient", "convert_element_type", "reduce_precision", "device_put"),
    *("reshape", "transpose", "broadcast_in_dim", "squeeze", "rev", "tile"),
    *("slice", "split", "unstack", "pad", "concatenate", "stack"),
    *(
        "reshard",
        "sharding_constraint",
        "layout_constraint",
        "pvary",
        "psum",
        "psum_invariant",
        "unreduced_psum",
    ),
    *("all_gather", "all_gather_invariant", "reduce_scatter", "all_to_all", "ppermute"),
    # Their other inputs are integers.
    *("select_n", "cond", "gather", "dynamic_slice", "dynamic_update_slice", "scatter", "scatter-add"),
}
_LINEAR_IN_ONE = {"div": 0, "triangular_solve": 1}


class Plan:
    """Sorts the reductions of a graph whose outputs are the loss, the gradients and other results.

    Args:
      num_linear: the number of outputs up to the last gradient.
      model: the inputs that are parameters.
      is_local: whether workers keep their statistics to themselves.

    Attributes:
      counting: passes that collect the counts, each of which needs the totals of those before it.
      main: the forward and backward pass. Its outputs are the loss, the gradients, and the results that have rows or are
        averages of local statistics. It collects the reductions that the other results need.
      final: the pass that computes these other results from the totals.
      exact: the reductions for which the main pass cannot use a worker's estimate.
    """

    def __init__(self, graph: Graph, num_linear: int, model: Collection[Value], is_local: bool):
        self._graph, self._liveness = graph, Liveness(graph)
        self._from_model = self._liveness.followers(model, through_rows=True)
        self._from_reductions = self._liveness.followers(graph.reductions)
        linear, results = graph.outputs[:num_linear], [*graph.outputs[num_linear:], *graph.effects]
        accumulates = graph.sizes.part * graph.num_workers < graph.sizes.whole
        with_rows, without_rows = [x for x in results if x.has_rows], [x for x in results if not x.has_rows]

        # If the forward pass has no chunks, a custom gradient may have.
        if not check_chunks(self._liveness, [linear[0], *results]):
            check_chunks(self._liveness, linear)
        # These are needed only by results without rows, which can be computed after the main pass.
        late = self._reductions_in(self._liveness.make_pass(without_rows, given=graph.reductions).live)
        self.exact = self._exact_reductions(linear, [*with_rows, *(y for x in late for y in x.inputs)])
        of_loss = self._reductions_in(self._liveness.make_pass(linear[:1]).live)
        for x in [*of_loss, *self.exact, *late]:
            if graph.reductions[x].is_assumed:
                raise refusal(x, f"reduces the rows by {x.inputs[0].name}")
        # Plan the counting passes. The exact reductions that they cannot complete are statistics.
        early = self._early_reductions(linear, model, accumulates, is_local)
        self.counting = self._plan_counts(early)
        counts = {x for counting in self.counting for x in counting.collected}
        statistics = set(self.exact) - counts

        # Plan the final pass, and then the main one, which collects the totals that the final one still lacks.
        averaged = self._local_averages(without_rows, statistics) if is_local else []
        self.final = self._liveness.make_pass(
            [x for x in without_rows if x not in averaged], given=graph.reductions
        )
        collected = [x for x in self._reductions_in(self.final.live) if x not in counts]
        liveness = self._liveness
        if is_local or accumulates:
            liveness = self._with_estimates(statistics, counts)
            differing = self._liveness.followers(statistics)
            for x in collected:
                if differing & set(x.inputs[1:]):  # the predicates of the branches around it
                    raise refusal(
                        x, "chooses a branch by a statistic that differs between the parts of the batch"
                    )
        self.main = liveness.make_pass([*linear, *with_rows, *averaged], counts, collected)
        for i, x in enumerate(graph.outputs):
            _check_result(x, may_have_rows=i >= num_linear, accumulates=accumulates)

    def _reductions_in(self, keys: Iterable[Key]) -> list[Value]:
        found = {x for x, form in keys if x in self._graph.reductions and form == Form.GLOBAL}
        return sorted(found, key=lambda x: x.id)

    def _early_reductions(
        self, linear: Sequence[Value], model: Collection[Value], accumulates: bool, is_local: bool
    ) -> list[Value]:
        """Returns the exact reductions that passes before the main one complete, such as counts of targets.

        `linear` are the loss and the gradients, `model` the parameters, and `accumulates` says that there are micro-batches.
        """
        costly = self._from_model  # An earlier pass would have to run the model for these.
        if accumulates or is_local:
            readers = self._liveness.readers
            costly = reachable(model, lambda x: [y for y in readers[x] if not _tests_finite(y)])
        if accumulates and not is_local:  # What only auxiliary values need is worth another forward pass.
            costly &= set(self._exact_reductions(linear, []))
        return [x for x in self.exact if x not in costly and not (is_local and self._centers_rows(x))]

    def _exact_reductions(self, linear: Sequence[Value], exact: Sequence[Value]) -> list[Value]:
        """Returns the reductions that must be exact, if the values `exact` must be, and `linear` need only be unbiased."""

        def inputs(node: tuple[Key, bool]) -> list[tuple[Key, bool]]:
            """Returns each input, and whether it must be exact. It need not where an inexact value is linear in it."""
            (value, form), is_exact = node
            positions = () if is_exact or value.has_rows else self._linear_positions(value)
            return [(x, i not in positions) for i, x in enumerate(self._liveness.input_keys((value, form)))]

        def is_extreme(x: Value) -> bool:
            """Unlike a sum, a maximum or minimum is not the mean of the parts' estimates."""
            return x in self._graph.reductions and self._graph.reductions[x].kind != "sum"

        roots = [((x, Form.GLOBAL), False) for x in linear] + [((x, Form.GLOBAL), True) for x in exact]
        nodes = reachable(roots, inputs)
        return self._reductions_in(key for key, is_exact in nodes if is_exact or is_extreme(key[0]))

    def _linear_positions(self, value: Value) -> Collection[int]:
        """Returns the positions of the inputs in which a value is linear, if the others are exact."""
        if value.name in PRODUCTS:
            # The factor that costs most to all-reduce: a gradient rather than a statistic, and that rather than a count.
            cost = lambda x: (x in self._from_reductions, x in self._from_model, x.aval.size)  # noqa: E731
            return [max(range(2), key=lambda i: cost(value.inputs[i]))]
        if value.name in _LINEAR and is_float(value):
            is_cast = value.name == "convert_element_type"
            return [i for i, x in enumerate(value.inputs) if is_cast or is_float(x)]
        return [_LINEAR_IN_ONE[value.name]] if value.name in _LINEAR_IN_ONE and is_float(value) else []

    def _with_estimates(self, statistics: set[Value], counts: set[Value]) -> Liveness:
        """Returns the analysis of which values a pass needs, if each part estimates `statistics` from its own rows."""
        readers = self._liveness.readers

        def is_number(y: Value) -> bool:
            return not y.has_rows and (is_float(y) or is_integer(y))

        # A number that follows from an estimate is one too. A boolean does not count as one.
        estimates = reachable(statistics, lambda x: list(filter(is_number, readers[x])))

        def is_curved(y: Value) -> bool:
            """Returns whether `y` is not linear in an estimate, so that its mean over the parts would be biased."""
            linear = () if y.has_rows else self._linear_positions(y)
            return any(x in estimates and i not in linear for i, x in enumerate(y.inputs))

        curved = set(filter(is_curved, {y for x in estimates for y in readers[x]}))
        return self._liveness.with_estimates(estimates, curved, counts)

    def _centers_rows(self, reduction: Value) -> bool:
        """Returns whether a reduction is subtracted from rows, as the mean of a normalization is."""
        readers = (y for x in self._liveness.followers([reduction]) for y in self._liveness.readers[x])
        return any(y.has_rows and y.name in ("add", "sub") for y in readers)

    def _plan_counts(self, candidates: Sequence[Value]) -> list[Pass]:
        """Returns passes for those reductions that need only each other. A second one takes the first one's totals."""
        candidates = [x for x in candidates if not self._graph.reductions[x].in_while]
        needs = {x: set(self._reductions_in(self._liveness.make_pass(x.inputs).live)) for x in candidates}
        passes: list[Pass] = []
        done: set[Value] = set()
        while ready := [x for x in candidates if x not in done and needs[x] <= done]:
            passes.append(self._liveness.make_pass([], given=done, collected=ready))
            done.update(ready)
        return passes

    def _local_averages(self, results: Sequence[Value], statistics: set[Value]) -> list[Value]:
        """Returns the results that follow from local statistics, as running means do. They are averaged over the parts."""
        extrema = [x for x, op in self._graph.reductions.items() if op.kind != "sum"]
        local = self._liveness.followers(statistics) - self._liveness.followers(extrema)
        return [x for x in results if x in local and is_float(x)]


def _tests_finite(x: Value) -> bool:
    return x.name == "is_finite" or (x.name == "ne" and x.inputs[0] is x.inputs[1])


def _check_result(x: Value, may_have_rows: bool, accumulates: bool) -> None:
    """Raises SplitError unless the parts' values of a result can be concatenated."""
    is_in_order = x.layout.cycles in (None, 1) and not x.layout.is_sorted
    if x.has_rows and (not may_have_rows or not is_in_order or (x.is_per_device and accumulates)):
        raise refusal(x, "returns rows in another order than the batch has them")
