"""Rewrites masked means in a loss, so that each shard of the batch divides by the global count of targets.

A shard, which is a worker's batch or a micro-batch, has a sum S_p and a count T_p. The mean of S_p / T_p over the P shards
is not sum(S_p) / sum(T_p). It is if each shard divides by D / P, where D is the divisor for the global batch, such as
max(sum(T_p), 1). So the counts are computed first, without the model, and summed over all shards.

That holds only for results that are linear in the quotient. Others, such as a masked batch normalization or the perplexity,
are closest to the truth with the local mean, and keep it.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from _scape_common.adapters.masked_mean_guard import MASKED_MEAN_WARNING, find_masked_means
from _scape_common.adapters.micro_batches import relative_weight
from _scape_common.jaxpr_analysis import (
    TRAINED,
    Dataflow,
    EqnPath,
    Operation,
    ValueInfo,
)
from _scape_common.jaxpr_interpreter import bind_equation, interpret, source_context
from _scape_common.typing import Batch
from scape_jax._compat import warn
from scape_jax._core import collectives
from scape_jax._core.varying import AxisName, varying_like


@dataclasses.dataclass(frozen=True)
class MaskedMeans:
    """Locates the counts in a loss function's jaxpr (`totals`) and the divisions that use them (`uses`)."""

    totals: list[EqnPath]
    uses: dict[EqnPath, int]

    @classmethod
    def find(
        cls, flow: Dataflow, doubled_flow: Callable[[], Dataflow | None], loss: ValueInfo
    ) -> "MaskedMeans":
        """Finds the rewritable masked means, and warns of any whose count needs the model or is in a loop or branch."""

        def is_rewritable(op: Operation, at: int) -> bool:
            paths = [op.path, *(path for path, _ in op.inputs[at].totals)]
            return (
                len(paths) > 1 and not op.inputs[at].sources & TRAINED and not any(None in x for x in paths)
            )

        means = find_masked_means(flow, doubled_flow, loss)
        uses = {op.path: at for op, at in means if doubled_flow() is not None and is_rewritable(op, at)}
        if any(op.path in loss.linear and op.path not in uses for op, _ in means):
            warn(MASKED_MEAN_WARNING)
        totals = [path for op, at in means if op.path in uses for path, _ in op.inputs[at].totals]
        return cls(list(dict.fromkeys(totals)), uses)

    def local_counts(self, jaxpr: Jaxpr, values: Sequence[Any]) -> list[Any]:
        """Evaluates only the counts for one shard. `values` are the jaxpr's inputs, with None for the model."""
        found = {}

        def record(path: EqnPath, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            found[path] = bind(inputs)
            return found[path]

        _eval_with_overrides(jaxpr, values, set(self.totals), record, {})
        return [found[path][0] for path in self.totals]

    def divisors(
        self, jaxpr: Jaxpr, values: Sequence[Any], totals: list[Any], parts: int
    ) -> dict[EqnPath, Any]:
        """Returns the global divisor over the number of shards, D / P, for each division in `uses`."""
        found, global_totals = {}, dict(zip(self.totals, totals, strict=True))

        def record(path: EqnPath, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            if path in global_totals:
                return [global_totals[path]]
            found[path] = jnp.asarray(inputs[self.uses[path]]) / parts
            return bind(inputs)

        _eval_with_overrides(jaxpr, values, {*self.totals, *self.uses}, record, {})
        return found

    def evaluate(
        self, jaxpr: Jaxpr, values: Sequence[Any], divisors: dict[EqnPath, Any]
    ) -> tuple[list[Any], list[Any]]:
        """Evaluates the jaxpr with the global divisors and unchanged, sharing common subexpressions between the two."""

        def divide(path: EqnPath, inputs: list[Any], bind: Callable[..., Any]) -> Any:
            at = self.uses[path]
            return bind([*inputs[:at], varying_like(divisors[path], inputs[at]), *inputs[at + 1 :]])

        cache: dict[Any, Any] = {}
        plain = _eval_with_overrides(
            jaxpr, values, set(self.uses), lambda path, inputs, bind: bind(inputs), cache
        )
        return _eval_with_overrides(jaxpr, values, set(self.uses), divide, cache), plain


def _eval_with_overrides(
    jaxpr: Jaxpr,
    values: Sequence[Any],
    paths: set[EqnPath],
    override: Callable[..., Any],
    cache: dict[EqnPath, Any],
    prefix: EqnPath = (),
) -> list[Any]:
    """Evaluates a jaxpr, leaving the equations at `paths` to `override` and skipping those that depend on None.

    `cache` holds each equation's last inputs and results, which are reused if the inputs are the same objects.
    """

    def has_unknown(inputs: Sequence[Any]) -> bool:
        return any(x is None for x in inputs)

    def evaluate(index: int, eqn: JaxprEqn, inputs: list[Any]) -> list[Any]:
        path = (*prefix, index)

        def bind(inputs: list[Any]) -> list[Any]:
            if has_unknown(inputs) or (
                not eqn.outvars and has_unknown(values)
            ):  # a debug print runs only once
                return [None] * len(eqn.outvars)
            if path not in cache or any(x is not y for x, y in zip(inputs, cache[path][0], strict=True)):
                with source_context(eqn), eqn.ctx.manager:
                    cache[path] = inputs, bind_equation(eqn, inputs, eqn.params)
            return cache[path][1]

        if eqn.primitive.name == "jit" and (
            has_unknown(inputs) or any(x[: len(path)] == path for x in paths)
        ):
            inner = eqn.params["jaxpr"]
            return _eval_with_overrides(inner.jaxpr, [*inner.consts, *inputs], paths, override, cache, path)
        return override(path, inputs, bind) if path in paths else bind(inputs)

    return interpret(jaxpr, values, evaluate, lambda literal: literal.val)


def mean_batch_weight(weight_fn: Any, batch: Batch, axis_name: AxisName) -> jax.Array | None:
    """Averages the weight of the local batch over the workers, or returns None if batches are unweighted."""
    if weight_fn is None or (weight := weight_fn(batch)) is None:
        return None
    return collectives.all_reduce_sum(jnp.asarray(weight, jnp.float32), axis_name) / collectives.axis_size(
        axis_name
    )


def make_weighting(weight_fn: Any, mean: jax.Array | None) -> Callable[[Any], jax.Array] | None:
    """Returns a function from a micro-batch to its weight over `mean`, or None if batches are unweighted."""
    if mean is None:
        return None
    return jax.tree_util.Partial(
        lambda mean, micro_batch: relative_weight(weight_fn(micro_batch), mean), mean
    )
