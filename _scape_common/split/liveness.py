"""Finds the values of a `Graph`, and the forms of them, that a pass over it must compute.

Rows are the examples of the batch, and a part is one worker's micro-batch. A value's form is GLOBAL as on the whole batch,
LOCAL as if the part were the whole batch, or ESTIMATED with counts (such as that of the targets) extrapolated from the part.
A key is a pair (value, form), and is live if a pass needs it. A value's readers are computed directly from it.
"""

import collections
import copy
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

import numpy as np
from jax.extend import source_info_util

from _scape_common.split.graph import OWN_ROW, Form, Graph, SplitError, Value, is_float, reachable
from _scape_common.split.row_rules import PRODUCTS

Key = tuple[Value, Form]
BOUNDS = ("min", "max", "clamp")


class Pass(NamedTuple):
    """Holds all that is computed for `outputs`, and for the part's own results of the reductions `collected`."""

    liveness: Liveness
    live: set[Key]
    outputs: list[Value]
    collected: set[Value]


class Liveness:
    """Knows which forms each value has, and which forms of its inputs each of them needs."""

    def __init__(self, graph: Graph):
        """Finds each value's readers, and the values that have a local form. Nothing is estimated yet."""
        self.graph = graph
        self.readers: dict[Value, list[Value]] = collections.defaultdict(list)
        for value in graph.values:
            for x in value.inputs:
                self.readers[x].append(value)
        # What depends on the batch's size or on a reduction has another value on a part alone.
        sized = [x for x in graph.values if _depends_on_size(x)]
        self._with_form = {Form.LOCAL: reachable([*sized, *graph.reductions], self._readers_of_local_form)}
        self._estimates: set[Value] = set()
        self._curved: set[Value] = set()

    def with_estimates(self, estimates: set[Value], curved: set[Value], counts: Iterable[Value]) -> Liveness:
        """Returns the liveness for passes in which `estimates` follow from a part's rows, but `counts` from the batch's.

        Args:
          curved: the values that are not linear in one of the estimates.
        """
        other = copy.copy(self)
        other._estimates, other._curved = estimates, curved
        other._with_form = self._with_form | {Form.ESTIMATED: self.followers(counts)}
        return other

    def input_keys(self, key: Key) -> list[Key]:
        """Returns the inputs of a value, each in the form in which it is needed."""
        value, form = key
        keys = [(x, value.forms.get(i, form)) for i, x in enumerate(value.inputs)]
        # The parts' masked means average to the batch's if they divide by the batch's count. But a nonlinear function needs
        # each of them to be near the batch's mean, which it is only if it divides by the part's own count.
        is_curved = form == Form.GLOBAL and value in self._curved
        if is_curved or (form == Form.ESTIMATED and value in self._estimates):
            near = [(x, self._nearest_form(value, x, x_form)) for x, x_form in keys]
            # `min`, `max` and `clamp` get their operands twice: as estimates that pick the winner, and then as they are.
            keys = near + keys if is_curved and value.name in BOUNDS and not value.has_rows else near
        # An input that has no separate version in the form asked for is taken in its global one.
        return [(x, form if x in self._with_form.get(form, ()) else Form.GLOBAL) for x, form in keys]

    def _nearest_form(self, value: Value, operand: Value, form: Form) -> Form:
        """Returns the form of an operand with which a part's `value` comes nearest to the batch's."""
        if form == Form.LOCAL:
            return Form.LOCAL
        # A count that is only stacked with an estimate, and does not scale it, stays the batch's.
        scales = value.name in (*PRODUCTS, "div") and not value.has_rows
        return Form.ESTIMATED if scales or operand in self._estimates else Form.GLOBAL

    def make_pass(
        self, outputs: Iterable[Value], given: Collection[Value] = (), collected: Iterable[Value] = ()
    ) -> Pass:
        """Returns the pass that computes `outputs` and `collected`, if the totals of the reductions `given` are known.

        Raises:
          SplitError: a part cannot compute one of its values.
        """

        def inputs(key: Key) -> list[Key]:
            """Leaves out a reduction's operand, its first input, if the total is known."""
            value, form = key
            is_given = value in given and form == Form.GLOBAL
            return self.input_keys(key)[1:] if is_given else self.input_keys(key)

        outputs, collected = list(outputs), set(collected)
        roots = [*outputs, *(x for total in collected for x in total.inputs)]
        live = reachable([(x, Form.GLOBAL) for x in roots], inputs)
        refused = [x for x, form in live if x.refusal or (x.global_refusal and form == Form.GLOBAL)]
        if refused:
            first = min(refused, key=lambda x: x.id)
            raise refusal(first, first.refusal or first.global_refusal)
        return Pass(self, live, outputs, collected)

    def followers(self, start: Iterable[Value], through_rows: bool = False) -> set[Value]:
        """Returns `start` and what is computed from it, by default only as long as that has no rows."""
        return reachable(start, lambda x: [y for y in self.readers[x] if through_rows or not y.has_rows])

    def _readers_of_local_form(self, x: Value) -> Iterator[Value]:
        """Yields the readers that have a local form if `x` has one. A float with rows never inherits one."""
        for y in self.readers[x]:
            takes_own_form = any(z is x and i not in y.forms for i, z in enumerate(y.inputs))
            if takes_own_form and not (y.has_rows and is_float(y)):
                yield y


def refusal(value: Value, reason: str | None) -> SplitError:
    """Returns the error for a value, with the line of the user's code that computes it."""
    line = next(
        filter(None, (source_info_util.summarize(x.source_info) for x in reversed(value.source))), None
    )
    return SplitError(f"{reason}, at {line}" if line else reason)


def _depends_on_size(x: Value) -> bool:
    """Returns whether a value is a literal or an `arange` whose global and local forms differ."""
    if x.constant is not None:
        return not np.array_equal(*x.constant, equal_nan=is_float(x))
    return x.name == "iota" and x.layout.points_to == OWN_ROW
