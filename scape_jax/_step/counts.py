"""A loss that divides by a count over its batch, such as that of the unmasked targets, however the rows are dealt.

A part of the batch, a worker's or a micro-batch, has a sum S_p and a count T_p. The mean of S_p / T_p over the P parts is
not sum(S_p) / sum(T_p). It is if each part divides by D / P, where D is what the function makes of the count of the whole
batch, such as max(sum(T_p), 1). So the counts are computed first, without the model, and added up over all parts.

That holds only for results that are linear in the quotient. Others, such as a batch normalization with a mask or the
perplexity, are nearest to the truth with each part's own mean, and keep it.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util
from jax.extend.core import Literal

from pallas_kernels.workers._models.model import Rest
from scape_jax._compat import warn
from scape_jax._core.worker_types import varying_like
from scape_jax._step.flow import BATCH, TRAINED, Facts, Flow, Operation, Place, constant, has_doubled


def _masked_means(flow: Flow, twice: Callable[[], Flow | None], loss: Facts) -> list[tuple[Operation, int]]:
    """The divisions by a count that grows with the rows, on which the loss depends linearly or not at all.

    twice: makes the flow of twice the rows, or None if that trace fails.
    """
    wanted = frozenset().union(*(x.linear for x in flow.results)) - loss.bent
    if not wanted:
        return []
    if (other := twice()) is None:
        return [
            (op, at) for op, at in flow.divisions if op.place in wanted and not op.eqn.invars[at].aval.shape
        ]
    if len(flow.divisions) != len(other.divisions):  # a loop of Python, with a count for each row
        return []

    def sizes(count: Facts) -> list[float]:
        return [count.size, *(size for _, size in count.totals)]

    return [
        (op, at)
        for (op, at), (again, _) in zip(flow.divisions, other.divisions, strict=True)
        if op.place in wanted and any(map(has_doubled, sizes(op.inputs[at]), sizes(again.inputs[at])))
    ]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Watched:
    """A `Rest` for steps that take a count only from `batch_weight`, which warns if the loss divides by one."""

    rest: Rest

    def run(self, loss_fn: Callable[..., Any], trained: Any, batch: Any, has_aux: bool) -> Any:
        model = trained, self.rest

        def traced(batch: Any) -> tuple[Flow, Any, Any]:
            run = lambda model, batch: model[1].run(loss_fn, model[0], batch, has_aux)  # noqa: E731
            closed, like = jax.make_jaxpr(run, return_shape=True)(model, batch)
            args = [Facts(TRAINED)] * len(jax.tree.leaves(model)) + [Facts(BATCH)] * len(
                jax.tree.leaves(batch)
            )
            return Flow.of(closed.jaxpr, [constant(x) for x in closed.consts], args), closed, like

        def twice() -> Flow | None:
            try:
                return traced(jax.tree.map(lambda x: jnp.concatenate([x, x]), batch))[0]
            except Exception:  # it takes only so many rows
                return None

        flow, closed, like = traced(batch)
        if _masked_means(dataclasses.replace(flow, results=flow.results[:1]), twice, flow.results[0]):
            _warn_of_count()
        results = jax.core.eval_jaxpr(closed.jaxpr, closed.consts, *jax.tree.leaves((model, batch)))
        return jax.tree.structure(like).unflatten(results)


def _warn_of_count() -> None:
    warn(
        "the loss function divides by a sum over its rows, as a mean over unmasked targets does, and each worker and "
        "micro-batch has only its own part of that sum. The gradient is then not that of the whole batch, and a part "
        "without targets makes it NaN. Declare the sum, as in "
        '`loss_fn.batch_weight = lambda batch: jnp.sum(batch["mask"])`.'
    )


@dataclasses.dataclass(frozen=True)
class Counts:
    """The places of the sums in a traced loss function, and of the operations that get another value for one."""

    totals: list[Place]
    uses: dict[Place, int]

    @classmethod
    def of(cls, flow: Flow, twice: Callable[[], Flow | None], loss: Facts) -> "Counts":
        """Warns of a division that has to stay as it is: its count needs the model, or lies in a loop or a branch."""

        def is_reached(op: Operation, at: int) -> bool:
            places = [op.place, *(place for place, _ in op.inputs[at].totals)]
            return (
                len(places) > 1 and not op.inputs[at].sources & TRAINED and not any(None in x for x in places)
            )

        means = _masked_means(flow, twice, loss)
        uses = {op.place: at for op, at in means if twice() is not None and is_reached(op, at)}
        if any(op.place in loss.linear and op.place not in uses for op, _ in means):
            _warn_of_count()
        totals = [place for op, at in means if op.place in uses for place, _ in op.inputs[at].totals]
        return cls(list(dict.fromkeys(totals)), uses)

    def of_part(self, jaxpr: Any, values: Sequence[Any]) -> list[Any]:
        """The sums of one part. values: constants and arguments of the jaxpr, with None for the model."""
        found = {}

        def note(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            found[place] = bind(inputs)
            return found[place]

        _replayed(jaxpr, values, set(self.totals), note, {})
        return [found[place][0] for place in self.totals]

    def divisors(self, jaxpr: Any, values: Sequence[Any], totals: list[Any], parts: int) -> dict[Place, Any]:
        """D / P for each of the `uses`, from the sums over all parts."""
        found, whole = {}, dict(zip(self.totals, totals, strict=True))

        def note(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            if place in whole:
                return [whole[place]]
            found[place] = jnp.asarray(inputs[self.uses[place]]) / parts
            return bind(inputs)

        _replayed(jaxpr, values, {*self.totals, *self.uses}, note, {})
        return found

    def results(
        self, jaxpr: Any, values: Sequence[Any], divisors: dict[Place, Any]
    ) -> tuple[list[Any], list[Any]]:
        """Those of the jaxpr with these divisors, and as it is. What both need is computed once."""

        def divide(place: Place, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            at = self.uses[place]
            return bind([*inputs[:at], varying_like(divisors[place], inputs[at]), *inputs[at + 1 :]])

        done: dict[Any, Any] = {}
        plain = _replayed(jaxpr, values, set(self.uses), lambda place, inputs, bind: bind(inputs), done)
        return _replayed(jaxpr, values, set(self.uses), divide, done), plain


def _replayed(
    jaxpr: Any,
    values: Sequence[Any],
    places: set[Place],
    instead: Callable[..., Any],
    done: Any,
    around: Place = (),
) -> list[Any]:
    """`eval_jaxpr`, which leaves the operations at these places to `instead`, and skips what needs a value of None.

    done: for each place the inputs and results so far, which are taken if the inputs are the same objects.
    """
    known = dict(zip([*jaxpr.constvars, *jaxpr.invars], values, strict=True))

    def read(x: Any) -> Any:
        return x.val if isinstance(x, Literal) else known[x]

    def lacks(inputs: Sequence[Any]) -> bool:
        return any(x is None for x in inputs)

    for i, eqn in enumerate(jaxpr.eqns):
        inputs, place = [read(x) for x in eqn.invars], (*around, i)

        def bind(inputs: list[Any], eqn: Any = eqn, place: Place = place) -> list[Any]:
            if lacks(inputs) or (not eqn.outvars and lacks(values)):  # what only prints does so once
                return [None] * len(eqn.outvars)
            if place in done and all(x is y for x, y in zip(inputs, done[place][0], strict=True)):
                return done[place][1]
            names = source_info_util.current_name_stack() + eqn.source_info.name_stack
            with source_info_util.user_context(eqn.source_info.traceback, name_stack=names), eqn.ctx.manager:
                results = eqn.primitive.bind(*inputs, **eqn.primitive.get_bind_params(eqn.params))
            done[place] = inputs, results if eqn.primitive.multiple_results else [results]
            return done[place][1]

        if eqn.primitive.name == "jit" and (lacks(inputs) or any(x[: len(place)] == place for x in places)):
            inner = eqn.params["jaxpr"]
            results = _replayed(inner.jaxpr, [*inner.consts, *inputs], places, instead, done, place)
        else:
            results = instead(place, inputs, bind) if place in places else bind(inputs)
        known.update(zip(eqn.outvars, results, strict=True))
    return [read(x) for x in jaxpr.outvars]
