"""Traces a user's loss function once, and evaluates it on a worker with local RNG keys and global target counts."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Jaxpr, jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr

from _scape_common.adapters.gradients import UNWEIGHTED, LossAndGrads, accumulate_gradients
from _scape_common.adapters.micro_batches import split_micro_batches
from _scape_common.adapters.model_state import is_key, is_raw_key, per_worker_key, per_worker_keys
from _scape_common.jaxpr_analysis import (
    BATCH,
    LOCAL_KEY,
    TRAINED,
    Dataflow,
    ValueInfo,
    constant_info,
    has_doubled,
)
from _scape_common.mesh.retrace import sum_over_workers
from _scape_common.typing import Batch, Params
from scape_jax._grad.loss_call import Arrays, LossCall
from scape_jax._grad.masked_mean import MaskedMeans, make_weighting


class LossTrace:
    """Holds the jaxpr of a loss call, which maps (trained, state, batch) to (auxiliary arrays, loss, state changes).

    Attributes:
      like: the types of these results.
      aux_tree, aux_static: the structure of the auxiliary values, and those that are not arrays by their position.
    """

    def __init__(self, call: LossCall, arrays: Arrays):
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
            or (getattr(x, "ndim", 0) == 1 and is_raw_key(x) and _is_used_as_key(self.jaxpr, variable))
            for x, variable in zip(closed.consts, self.jaxpr.constvars, strict=True)
        ]

    def consts(self, index: jax.Array) -> list[Any]:
        """Returns the jaxpr's constants, with the global index of a micro-batch folded into each PRNG key."""
        return [
            per_worker_key(x, index) if holds_key else x
            for x, holds_key in zip(self._consts, self._is_key, strict=True)
        ]

    @functools.cached_property
    def flow(self) -> Dataflow:
        trained, state, _, batch = self.arrays
        # Each micro-batch changes the state for the next, so the state is as unknown in advance as the model's outputs.
        state_sources = TRAINED if self.call.loss.accumulate > 1 else 0
        return Dataflow.analyze(
            self.jaxpr,
            [
                constant_info(x, LOCAL_KEY * holds_key)
                for x, holds_key in zip(self._consts, self._is_key, strict=True)
            ],
            [ValueInfo(TRAINED)] * len(trained)
            + [ValueInfo(state_sources | LOCAL_KEY * is_key(x)) for x in state]
            + [ValueInfo(BATCH)] * len(batch),
        )

    @functools.cached_property
    def double_batch_trace(self) -> "LossTrace":
        """Returns the trace of the same call at twice the batch size."""
        return LossTrace(
            self.call, self.arrays._replace(batch=[jnp.concatenate([x, x]) for x in self.arrays.batch])
        )

    @functools.cached_property
    def doubled_flow(self) -> Dataflow | None:
        """Returns the dataflow at twice the batch size, or None if the function supports only this batch size."""
        try:
            return self.double_batch_trace.flow
        except Exception:
            return None

    def reads_batch(self, result: int) -> bool:
        _, used = dce_jaxpr(self.jaxpr, [i == result for i in range(len(self.jaxpr.outvars))])
        return any(used[-len(self.arrays.batch) :])

    def is_batch_sum(self, result: int) -> bool:
        """Returns whether a result of the loss function is a sum over the batch."""
        other = self.doubled_flow
        return other is not None and has_doubled(self.flow.results[result].size, other.results[result].size)

    def extremum_kind(self, result: int) -> str | None:
        """Returns "max" or "min" if a result is such a reduction over the batch, and None otherwise."""

        def producing_equation(flow: Dataflow | None) -> Any:
            if flow is None or (step := flow.results[result].producer) is None:
                return None
            return flow.operations[step].eqn

        eqn = producing_equation(self.flow)
        if eqn is None or eqn.primitive.name not in ("reduce_max", "reduce_min"):
            return None
        other = producing_equation(self.doubled_flow)
        return (
            eqn.primitive.name[-3:] if other and other.invars[0].aval.size > eqn.invars[0].aval.size else None
        )

    def aux_reduction(self, i: int) -> str | int:
        """Infers how the auxiliary array `i` must be combined across the shards of the batch.

        Returns:
          "mean", "sum", "max", "min", "same" (integers independent of the batch), "grown" (a scalar that depends at most on
            the batch's shape), or the batch dimension along which to concatenate.
        """
        x = self.like[0][i]
        if not x.ndim and jnp.issubdtype(x.dtype, jnp.number) and not self.reads_batch(i):
            return "grown"
        doubled = self.double_batch_trace.like[0][i] if x.ndim else x
        if x.shape == doubled.shape:
            if extreme := self.extremum_kind(i):
                return extreme
            if jnp.issubdtype(x.dtype, jnp.inexact):
                # If the loss is a sum too, as with a fixed divisor for each device, this value is averaged like the loss.
                return "sum" if self.is_batch_sum(i) and not self.is_batch_sum(len(self.like[0])) else "mean"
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


def _is_used_as_key(jaxpr: Jaxpr, variable: Any) -> bool:
    """Returns whether a uint32 variable, or a copy of it, is used as a PRNG key in the jaxpr or its sub-jaxprs."""
    for eqn in jaxpr.eqns:
        for position in (i - len(eqn.invars) for i, x in enumerate(eqn.invars) if x is variable):
            called = (x for x in jaxprs_in_params(eqn.params) if len(x.invars) >= -position)
            if eqn.primitive.name == "random_wrap" or any(
                _is_used_as_key(x, x.invars[position]) for x in called
            ):
                return True
            if any(is_raw_key(x.aval) and _is_used_as_key(jaxpr, x) for x in eqn.outvars):
                return True
    return False


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _MicroBatchState:
    """Implements `Rest` for a micro-batch, with the model state that it starts from and its global index."""

    state: list[Any]
    number: Any

    def run(self, loss_fn: Callable[..., Any], trained: Params, batch: Batch, has_aux: bool) -> Any:
        loss, aux, changes = loss_fn(trained, self.state, batch, self.number)
        return loss, aux, [*changes, self.number + 1]


class LocalLoss:
    """Differentiates the loss on one worker. `evaluate` also sets `trace` and the auxiliary arrays' reduction `kinds`."""

    def __init__(self, call: LossCall, num_workers: int):
        self.call, self.parts = call, num_workers * call.loss.accumulate

    def evaluate(self, arrays: Arrays, worker: jax.Array, weight: jax.Array | None) -> LossAndGrads:
        """Computes this worker's loss, gradients and auxiliary values, all-reducing the counts of any masked means.

        `weight` is the mean `batch_weight` of a worker's batch, or None.
        """
        accumulate = self.call.loss.accumulate
        state, first = per_worker_keys(arrays.state, worker), worker * accumulate
        micro = split_micro_batches(arrays.batch, accumulate) if accumulate > 1 else None
        batch = arrays.batch if micro is None else [x[0] for x in micro]
        self.trace = trace = LossTrace(self.call, Arrays(arrays.trained, state, arrays.shared, batch))
        self.kinds = [trace.aux_reduction(i) for i in range(len(trace.like[0]))]
        counts, divisors = MaskedMeans([], {}), {}
        if self.parts > 1 and not hasattr(self.call.loss.fn, "batch_weight"):
            counts = MaskedMeans.find(
                trace.flow, lambda: trace.doubled_flow, trace.flow.results[len(self.kinds)]
            )
        if counts.uses:
            divisors = self._global_divisors(counts, micro, first)

        def run(trained: list[Any], state: list[Any], batch: list[Any], index: jax.Array) -> Any:
            results = counts.evaluate(trace.jaxpr, [*trace.consts(index), *trained, *state, *batch], divisors)
            (exact, loss, _), (aux, _, changes) = map(jax.tree.structure(trace.like).unflatten, results)
            # Global counts only suit values that are averaged or summed, and are linear in the masked means.
            for i, kind in enumerate(self.kinds if counts.uses else ()):
                if kind in ("mean", "sum") and not trace.flow.results[i].nonlinear & set(counts.uses):
                    aux[i] = exact[i]
            return loss, self._group_aux_by_reduction(aux, [*trained, *state], batch, index), changes

        rest, share = _MicroBatchState(state, first), make_weighting(self.call.weight, weight)
        accumulated = functools.partial(accumulate_gradients, accumulate=accumulate, share=share)
        found = accumulated(run, arrays.trained, rest, arrays.batch)  # type: ignore[arg-type]
        return found._replace(changes=found.changes[:-1])

    def _global_divisors(self, counts: MaskedMeans, micro: list[Any] | None, first: jax.Array) -> Any:
        trace = self.trace
        trained, state, _, batch = trace.arrays
        model = [None] * len(trained) + (state if micro is None else [None] * len(state))

        def local_counts(batch: list[Any], index: jax.Array) -> list[Any]:
            return counts.local_counts(trace.jaxpr, [*trace.consts(index), *model, *batch])

        if micro is None:
            totals = local_counts(batch, first)
        else:
            each = lax.map(
                lambda micro_batch: local_counts(*micro_batch), (micro, first + jnp.arange(len(micro[0])))
            )
            totals = [x.sum(0, dtype=x.dtype) for x in each]
        totals = sum_over_workers(totals, self.call.loss.axes)
        return counts.divisors(trace.jaxpr, [*trace.consts(first), *model, *batch], totals, self.parts)

    def _group_aux_by_reduction(
        self, aux: list[Any], model: list[Any], batch: list[Any], index: jax.Array
    ) -> dict[str, Any]:
        aux = [x if is_key(x) else jnp.asarray(x) for x in aux]
        if "grown" in self.kinds:
            # A scalar that follows from shapes, such as the number of targets, is extrapolated to the global batch.
            twice, rows = self.trace.double_batch_trace, [jnp.concatenate([x, x]) for x in batch]
            # XLA drops what only the other results need.
            doubled = jax.core.eval_jaxpr(twice.jaxpr, twice.consts(index), *model, *rows)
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
