"""A user's loss function as one worker runs it: traced once, and then repeated with its own keys and the counts of all."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr

from pallas_kernels.workers._mesh.retraced import sum_over_workers
from pallas_kernels.workers._models.gradients import UNWEIGHTED, Evaluated, evaluate
from pallas_kernels.workers._models.state import is_key, is_raw_key, own_key, own_keys
from pallas_kernels.workers._models.weights import micro_batches
from scape_jax._step.call import Arrays, Call
from scape_jax._step.counts import Counts
from scape_jax._step.flow import BATCH, OWN_KEY, TRAINED, Facts, Flow, constant, has_doubled
from scape_jax._step.worker_step import shares


class Trace:
    """The jaxpr of a call: (trained, state, batch) -> (the arrays among the auxiliary values, loss, changes).

    Attributes:
      like: the types of these results.
      aux_tree, aux_static: the structure of the auxiliary values, and those that are no arrays by their position.
    """

    def __init__(self, call: Call, arrays: Arrays):
        self.call, self.arrays = call, arrays

        def run(trained: list[Any], state: list[Any], batch: list[Any]) -> Any:
            loss, aux, changes = call.run(Arrays(trained, state, arrays.shared, batch))
            leaves, self.aux_tree = jax.tree.flatten(aux)
            leaves = [jnp.asarray(x) if type(x) in (int, float) else x for x in leaves]
            self.aux_static = {i: x for i, x in enumerate(leaves) if not isinstance(x, jax.Array)}
            return [x for x in leaves if isinstance(x, jax.Array)], loss, changes

        closed, self.like = jax.make_jaxpr(run, return_shape=True)(arrays.trained, arrays.state, arrays.batch)
        self.jaxpr, self._consts = closed.jaxpr, closed.consts
        # The keys that the function has in its other arguments or closes over.
        self._is_key = [
            is_key(x)
            or (getattr(x, "ndim", 0) == 1 and is_raw_key(x) and _becomes_a_key(self.jaxpr, variable))
            for x, variable in zip(closed.consts, self.jaxpr.constvars, strict=True)
        ]

    def consts(self, number: jax.Array) -> list[Any]:
        """With the keys of the micro-batch that has this number among those of all workers."""
        return [
            own_key(x, number) if is_one else x for x, is_one in zip(self._consts, self._is_key, strict=True)
        ]

    @functools.cached_property
    def flow(self) -> Flow:
        trained, state, _, batch = self.arrays
        # A micro-batch changes the state for the next one, so it cannot be known beforehand any more than the model's
        # results.
        of_state = TRAINED if self.call.loss.accumulate > 1 else 0
        return Flow.of(
            self.jaxpr,
            [constant(x, OWN_KEY * is_one) for x, is_one in zip(self._consts, self._is_key, strict=True)],
            [Facts(TRAINED)] * len(trained)
            + [Facts(of_state | OWN_KEY * is_key(x)) for x in state]
            + [Facts(BATCH)] * len(batch),
        )

    @functools.cached_property
    def twice(self) -> "Trace":
        """That of twice as many rows."""
        return Trace(
            self.call, self.arrays._replace(batch=[jnp.concatenate([x, x]) for x in self.arrays.batch])
        )

    @functools.cached_property
    def flow_of_twice(self) -> Flow | None:
        """None if the function takes only this number of rows."""
        try:
            return self.twice.flow
        except Exception:
            return None

    def reads_batch(self, result: int) -> bool:
        _, used = dce_jaxpr(self.jaxpr, [i == result for i in range(len(self.jaxpr.outvars))])
        return any(used[-len(self.arrays.batch) :])

    def grows(self, result: int) -> bool:
        """Whether it is a sum over the rows."""
        other = self.flow_of_twice
        return other is not None and has_doubled(self.flow.results[result].size, other.results[result].size)

    def extreme(self, result: int) -> str | None:
        """Which of "max" and "min" over the rows it is, if any."""

        def made_by(flow: Flow | None) -> Any:
            if flow is None or (step := flow.results[result].step) is None:
                return None
            return flow.operations[step].eqn

        eqn = made_by(self.flow)
        if eqn is None or eqn.primitive.name not in ("reduce_max", "reduce_min"):
            return None
        other = made_by(self.flow_of_twice)
        return (
            eqn.primitive.name[-3:] if other and other.invars[0].aval.size > eqn.invars[0].aval.size else None
        )

    def kind(self, i: int) -> str | int:
        """How the parts' auxiliary arrays of this number become one.

        Returns:
          "mean", "sum", "max", "min", "same" (a whole number that does not depend on the batch), "grown" (a number that does
          not either, but may follow from its shape), or the dimension in which it has the batch's rows.
        """
        x = self.like[0][i]
        if not x.ndim and jnp.issubdtype(x.dtype, jnp.number) and not self.reads_batch(i):
            return "grown"
        doubled = self.twice.like[0][i] if x.ndim else x
        if x.shape == doubled.shape:
            if extreme := self.extreme(i):
                return extreme
            if jnp.issubdtype(x.dtype, jnp.inexact):
                # Beside a loss that grows too, as with a fixed divisor for each device, it is meant as the loss is.
                return "sum" if self.grows(i) and not self.grows(len(self.like[0])) else "mean"
            if not self.reads_batch(i):
                return "same"
            if not is_key(x) and jnp.issubdtype(x.dtype, jnp.integer):
                return "sum"
        grown = [i for i, (n, m) in enumerate(zip(x.shape, doubled.shape, strict=False)) if n != m]
        if x.ndim != doubled.ndim or len(grown) != 1 or doubled.shape[grown[0]] != 2 * x.shape[grown[0]]:
            raise ValueError(
                f"an auxiliary value must be a mean, a count, or have a row for each example, got {x.dtype}{list(x.shape)} "
                "from each worker. Return its mean as a floating-point number, or leave it out."
            )
        return grown[0]


def _becomes_a_key(jaxpr: Any, variable: Any) -> bool:
    """Whether the numbers, or a copy, are used as a key, here or in a function that is called with them."""
    for eqn in jaxpr.eqns:
        for place in (i - len(eqn.invars) for i, x in enumerate(eqn.invars) if x is variable):
            called = (x for x in jaxprs_in_params(eqn.params) if len(x.invars) >= -place)
            if eqn.primitive.name == "random_wrap" or any(_becomes_a_key(x, x.invars[place]) for x in called):
                return True
            if any(is_raw_key(x.aval) and _becomes_a_key(jaxpr, x) for x in eqn.outvars):
                return True
    return False


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _Part:
    """The `Rest` of a micro-batch: the state that it starts from, and its number among those of all workers."""

    state: list[Any]
    number: Any

    def run(self, loss_fn: Callable[..., Any], trained: Any, batch: Any, has_aux: bool) -> Any:
        loss, aux, changes = loss_fn(trained, self.state, batch, self.number)
        return loss, aux, [*changes, self.number + 1]


class Worker:
    """One of the workers. After `evaluate` it has the `trace`, and the `kinds` of its auxiliary arrays."""

    def __init__(self, call: Call, num_workers: int):
        self.call, self.parts = call, num_workers * call.loss.accumulate

    def evaluate(self, arrays: Arrays, worker: jax.Array, weight: Any) -> Evaluated:
        """Its auxiliary values are those that are averaged, and the unweighted ones all others.

        Communicates the counts that the loss divides by. weight: the mean `batch_weight` of a worker's batch, or None.
        """
        accumulate = self.call.loss.accumulate
        state, first = own_keys(arrays.state, worker), worker * accumulate
        micro = micro_batches(arrays.batch, accumulate) if accumulate > 1 else None
        batch = arrays.batch if micro is None else [x[0] for x in micro]
        self.trace = trace = Trace(self.call, Arrays(arrays.trained, state, arrays.shared, batch))
        self.kinds = [trace.kind(i) for i in range(len(trace.like[0]))]
        counts, divisors = Counts([], {}), {}
        if self.parts > 1 and not hasattr(self.call.loss.fn, "batch_weight"):
            counts = Counts.of(trace.flow, lambda: trace.flow_of_twice, trace.flow.results[len(self.kinds)])
        if counts.uses:
            divisors = self._divisors(counts, micro, first)

        def run(trained: list[Any], state: list[Any], batch: list[Any], number: jax.Array) -> Any:
            results = counts.results(trace.jaxpr, [*trace.consts(number), *trained, *state, *batch], divisors)
            (exact, loss, _), (aux, _, changes) = map(jax.tree.structure(trace.like).unflatten, results)
            # The whole batch's counts suit only what is averaged or added up, and is linear in the means.
            for i, kind in enumerate(self.kinds if counts.uses else ()):
                if kind in ("mean", "sum") and not trace.flow.results[i].bent & set(counts.uses):
                    aux[i] = exact[i]
            return loss, self._sorted(aux, [*trained, *state], batch, number), changes

        part, share = _Part(state, first), shares(self.call.weight, weight)
        found = evaluate(run, arrays.trained, part, arrays.batch, accumulate=accumulate, share=share)  # type: ignore[arg-type]
        return found._replace(changes=found.changes[:-1])

    def _divisors(self, counts: Counts, micro: list[Any] | None, first: jax.Array) -> Any:
        trace = self.trace
        trained, state, _, batch = trace.arrays
        model = [None] * len(trained) + (state if micro is None else [None] * len(state))

        def totals_of(batch: list[Any], number: jax.Array) -> list[Any]:
            return counts.of_part(trace.jaxpr, [*trace.consts(number), *model, *batch])

        if micro is None:
            totals = totals_of(batch, first)
        else:
            each = lax.map(lambda part: totals_of(*part), (micro, first + jnp.arange(len(micro[0]))))
            totals = [x.sum(0, dtype=x.dtype) for x in each]
        totals = sum_over_workers(totals, self.call.loss.axes)
        return counts.divisors(trace.jaxpr, [*trace.consts(first), *model, *batch], totals, self.parts)

    def _sorted(
        self, aux: list[Any], model: list[Any], batch: list[Any], number: jax.Array
    ) -> dict[str, Any]:
        aux = [x if is_key(x) else jnp.asarray(x) for x in aux]
        if "grown" in self.kinds:
            # A number that follows from shapes, such as that of the targets, goes on growing with the rows. Others stay.
            twice, rows = self.trace.twice, [jnp.concatenate([x, x]) for x in batch]
            # XLA drops what only the other results need.
            doubled = jax.core.eval_jaxpr(twice.jaxpr, twice.consts(number), *model, *rows)
            for i in (i for i, kind in enumerate(self.kinds) if kind == "grown"):
                aux[i] = jnp.where(
                    doubled[i] == aux[i], aux[i], aux[i] + (doubled[i] - aux[i]) * (self.parts - 1)
                )
        return {
            "means": [x for i, x in enumerate(aux) if self.is_averaged(i)],
            UNWEIGHTED: [x for i, x in enumerate(aux) if not self.is_averaged(i)],
        }

    def is_averaged(self, i: int) -> bool:
        is_float = jnp.issubdtype(self.trace.like[0][i].dtype, jnp.inexact)
        return self.kinds[i] == "mean" or (self.kinds[i] == "grown" and is_float)
