"""Detects losses that are masked means, which a plain average over workers or micro-batches gets wrong."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common._compat import warn
from _scape_common.adapters.partition import Rest
from _scape_common.jaxpr_analysis import (
    BATCH,
    TRAINED,
    Dataflow,
    Operation,
    ValueInfo,
    constant_info,
    has_doubled,
)
from _scape_common.typing import Batch, Params

MASKED_MEAN_WARNING = (
    "the loss function divides by a sum over its rows, as a mean over unmasked targets does, and each worker and "
    "micro-batch has only its own part of that sum. The gradient is then not that of the whole batch, and a part "
    "without targets makes it NaN. Declare the sum, as in "
    '`loss_fn.batch_weight = lambda batch: jnp.sum(batch["mask"])`.'
)


def find_masked_means(
    flow: Dataflow, doubled_flow: Callable[[], Dataflow | None], loss: ValueInfo
) -> list[tuple[Operation, int]]:
    """Finds the divisions by a count that grows with the batch, on which the loss depends linearly or not at all.

    `doubled_flow` analyzes the loss at twice the batch size, and returns None if that trace fails.
    """
    wanted = frozenset().union(*(x.linear for x in flow.results)) - loss.nonlinear
    if not wanted:
        return []
    if (other := doubled_flow()) is None:
        return [
            (op, at) for op, at in flow.divisions if op.path in wanted and not op.eqn.invars[at].aval.shape
        ]
    if len(flow.divisions) != len(other.divisions):  # a Python loop, with a count for each row
        return []

    def sizes(count: ValueInfo) -> list[float]:
        return [count.size, *(size for _, size in count.totals)]

    return [
        (op, at)
        for (op, at), (again, _) in zip(flow.divisions, other.divisions, strict=True)
        if op.path in wanted and any(map(has_doubled, sizes(op.inputs[at]), sizes(again.inputs[at])))
    ]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class MaskedMeanGuard:
    """Wraps a model's `Rest` to warn if the loss is a masked mean, for steps that need `batch_weight` for that."""

    rest: Rest

    def run(self, loss_fn: Callable[..., Any], trained: Params, batch: Batch, has_aux: bool) -> Any:
        model = trained, self.rest

        def trace(batch: Batch) -> tuple[Dataflow, Any, Any]:
            run = lambda model, batch: model[1].run(loss_fn, model[0], batch, has_aux)  # noqa: E731
            closed, like = jax.make_jaxpr(run, return_shape=True)(model, batch)
            args = [ValueInfo(TRAINED)] * len(jax.tree.leaves(model)) + [ValueInfo(BATCH)] * len(
                jax.tree.leaves(batch)
            )
            return (
                Dataflow.analyze(closed.jaxpr, [constant_info(x) for x in closed.consts], args),
                closed,
                like,
            )

        def doubled_flow() -> Dataflow | None:
            try:
                return trace(jax.tree.map(lambda x: jnp.concatenate([x, x]), batch))[0]
            except Exception:  # the loss supports only one batch size
                return None

        flow, closed, like = trace(batch)
        if find_masked_means(
            dataclasses.replace(flow, results=flow.results[:1]), doubled_flow, flow.results[0]
        ):
            warn(MASKED_MEAN_WARNING)
        results = jax.core.eval_jaxpr(closed.jaxpr, closed.consts, *jax.tree.leaves((model, batch)))
        return jax.tree.structure(like).unflatten(results)


def guard_masked_means(rest: Rest, loss_fn: Callable[..., Any], num_shards: int) -> Any:
    """Wraps `rest` in a `MaskedMeanGuard` if the batch is split and the loss declares no `batch_weight`."""
    return MaskedMeanGuard(rest) if num_shards > 1 and not hasattr(loss_fn, "batch_weight") else rest
