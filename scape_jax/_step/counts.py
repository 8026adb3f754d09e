"""A loss that divides by a count over its batch, such as that of the unmasked targets, however the rows are dealt.

A part of the batch, a worker's or a micro-batch, has a sum S_p and a count T_p. The mean of S_p / T_p over the P parts is
not sum(S_p) / sum(T_p). It is if each part divides by D / P, where D is what the function makes of the count of the whole
batch, such as max(sum(T_p), 1). So the counts are computed first, without the model, and added up over all parts.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util
from jax.extend.core import Literal

from scape_jax._compat import warn
from scape_jax._core.worker_types import varying_like
from scape_jax._step.flow import (
    BATCH,
    TRAINED,
    WRONG_ROWS,
    Facts,
    Flow,
    Operation,
    Place,
    constant,
    has_doubled,
)


def _divisions_over_rows(flow: Flow, of_twice: Flow | None) -> list[tuple[Operation, int]]:
    """Those of `flow.divisions` whose count grows with the rows; of_twice: None if that trace has failed."""
    if of_twice is None:
        return [(op, at) for op, at in flow.divisions if not op.eqn.invars[at].aval.shape]
    if len(flow.divisions) != len(
        of_twice.divisions
    ):  # a loop of Python over the rows, each with its own count
        return []
    return [
        (op, at)
        for (op, at), (other, _) in zip(flow.divisions, of_twice.divisions, strict=True)
        if any(
            has_doubled(x, y)
            for (_, x), (_, y) in zip(op.inputs[at].totals, other.inputs[at].totals, strict=False)
        )
    ]


def check_weights(run: Callable[[Any, Any], Any], model: Any, batch: Any) -> None:
    """For steps that take a count only from `batch_weight`: warns if `run(model, batch)` divides by one."""

    def flow_of(batch: Any) -> Flow:
        closed = jax.make_jaxpr(run)(model, batch)
        args = [Facts(TRAINED)] * len(jax.tree.leaves(model)) + [Facts(BATCH)] * len(jax.tree.leaves(batch))
        return Flow.of(closed.jaxpr, [constant(x) for x in closed.consts], args)

    if (flow := flow_of(batch)).divisions:
        try:
            of_twice = flow_of(jax.tree.map(lambda x: jnp.concatenate([x, x]), batch))
        except WRONG_ROWS:
            of_twice = None
        if _divisions_over_rows(flow, of_twice):
            _warn_of_count()


def _warn_of_count() -> None:
    warn(
        "the loss function divides by a sum over its rows, as a mean over unmasked targets does, and each worker and "
        "micro-batch has only its own part of that sum. The gradient is then not that of the whole batch, and a part "
        "without "
        'targets makes it NaN. Declare the sum, as in `loss_fn.batch_weight = lambda batch: jnp.sum(batch["mask"])`.'
    )


@dataclasses.dataclass(frozen=True)
class Counts:
    """The places of the sums in a traced loss function, and of the operations that get another value for one."""

    totals: list[Place]
    uses: dict[Place, int]

    @classmethod
    def of(cls, flow: Flow, of_twice: Flow | None) -> "Counts":
        """Warns of a division that has to stay as it is: its count needs the model, or lies in a loop or a branch."""

        def is_reached(op: Operation, at: int) -> bool:
            places = [op.place, *(place for place, _ in op.inputs[at].totals)]
            return not op.inputs[at].sources & TRAINED and not any(None in place for place in places)

        divisions = _divisions_over_rows(flow, of_twice)
        uses = [(op, at) for op, at in divisions if of_twice is not None and is_reached(op, at)]
        if len(uses) < len(divisions):
            _warn_of_count()
        totals = list(dict.fromkeys(place for op, at in uses for place, _ in op.inputs[at].totals))
        # A mean that is made a sum again, for the log, is multiplied by what it was divided by.
        again = [
            (op, at)
            for op in flow.operations
            for at in ((0, 1) if uses and op.eqn.primitive.name == "mul" else ())
            if op.inputs[at].totals and op.inputs[1 - at].sources & TRAINED and is_reached(op, at)
            if not any(x.aval.shape for x in op.eqn.invars)
        ]
        totals += [place for op, at in again for place, _ in op.inputs[at].totals if place not in totals]
        return cls(totals, {op.place: at for op, at in uses + again})

    def of_part(self, jaxpr: Any, values: Sequence[Any]) -> list[Any]:
        """The sums of one part. values: constants and arguments of the jaxpr, with None for the model."""
        found = {}

        def note(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            found[place] = bind(inputs)
            return found[place]

        _replayed(jaxpr, values, set(self.totals), note)
        return [found[place][0] for place in self.totals]

    def divisors(self, jaxpr: Any, values: Sequence[Any], totals: list[Any], parts: int) -> dict[Place, Any]:
        """D / P for each of the `uses`, from the sums over all parts."""
        found, whole = {}, dict(zip(self.totals, totals, strict=True))

        def note(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            if place in whole:
                return [whole[place]]
            found[place] = jnp.asarray(inputs[self.uses[place]]) / parts
            return bind(inputs)

        _replayed(jaxpr, values, {*self.totals, *self.uses}, note)
        return found

    def results(self, jaxpr: Any, values: Sequence[Any], divisors: dict[Place, Any]) -> list[Any]:
        """Those of the jaxpr, with these divisors."""

        def divide(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            at = self.uses[place]
            return bind([*inputs[:at], varying_like(divisors[place], inputs[at]), *inputs[at + 1 :]])

        return _replayed(jaxpr, values, set(self.uses), divide)


def _replayed(
    jaxpr: Any, values: Sequence[Any], places: set[Place], instead: Callable[..., Any], around: Place = ()
) -> list[Any]:
    """`eval_jaxpr`, which leaves the operations at these places to `instead`, and skips what needs a value of None."""
    known = dict(zip([*jaxpr.constvars, *jaxpr.invars], values, strict=True))

    def read(x: Any) -> Any:
        return x.val if isinstance(x, Literal) else known[x]

    def lacks(inputs: Sequence[Any]) -> bool:
        return any(x is None for x in inputs)

    for i, eqn in enumerate(jaxpr.eqns):
        inputs, place = [read(x) for x in eqn.invars], (*around, i)

        def bind(inputs: list[Any], eqn: Any = eqn) -> list[Any]:
            if lacks(inputs) or (not eqn.outvars and lacks(values)):  # what only prints does so once
                return [None] * len(eqn.outvars)
            names = source_info_util.current_name_stack() + eqn.source_info.name_stack
            with source_info_util.user_context(eqn.source_info.traceback, name_stack=names), eqn.ctx.manager:
                results = eqn.primitive.bind(*inputs, **eqn.primitive.get_bind_params(eqn.params))
            return results if eqn.primitive.multiple_results else [results]

        if eqn.primitive.name == "jit" and (lacks(inputs) or any(x[: len(place)] == place for x in places)):
            inner = eqn.params["jaxpr"]
            results = _replayed(inner.jaxpr, [*inner.consts, *inputs], places, instead, place)
        else:
            results = instead(place, inputs, bind) if place in places else bind(inputs)
        known.update(zip(eqn.outvars, results, strict=True))
    return [read(x) for x in jaxpr.outvars]
