"""Implements one worker's round in two halves, the local steps and the exchange (arXiv 2606.11081).

Without a delay the local half comes first. With a delay of D steps the exchange comes first, on the values that the last
round left, and its result is applied after D local steps: theta <- theta_now + (theta_outer - theta_sent).
The anchor is the last outer step's result, and a fragment is the share of the model that one round exchanges.
"""

import dataclasses
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.adapters.micro_batches import relative_weight
from _scape_common.adapters.partition import Rest
from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis, named_leaves
from _scape_common.typing import Batch, OptState, Params, PyTree, Scalar
from gasloc_jax._checks import path_name
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.fragments import Fragments
from gasloc_jax._round.local_step import InnerState, LocalStep
from gasloc_jax._round.recovery import reset_if_nonfinite, select_backups


class RoundState(NamedTuple):
    """Holds the entire state of a run as one pytree to checkpoint. Every array has a leading worker axis W.

    Attributes:
      params: each worker's parameters, (W, *shape).
      anchor: the parameters as last exchanged; None where these are `params`: between rounds without fragments or delay.
      inner: the inner optimizer's state; its per-worker fields are (W, devices of an island, ...). An `InnerState` of it and
        of the rest of the model, if the model is more than a tree of trained parameters.
      outer: the outer optimizer's state; with fragments each leaf has a second axis F.
      arrival: with a delay, between the halves of a round: what the exchange adds to the fragment; else None.
      round: int32 (W,), rounds done, equal on all workers.
      steps: int32 (W,), inner steps that each worker has taken.
      skipped: int32 (W,), rounds in which a worker's steps were dropped because its parameters were not finite.
    """

    params: Any
    anchor: Any
    inner: Any
    outer: Any
    arrival: Any
    round: jax.Array
    steps: jax.Array
    skipped: jax.Array


_RESERVED_METRICS = ("local_steps", "skipped", "weight", "wire_bytes")
_WHOLE_MODEL = Fragments(1)


class Weights(NamedTuple):
    """Holds the target weights of each local step, float32 (H_max,).

    Attributes:
      total: their sum over the devices of the worker.
      share: this device's weight relative to the mean over the devices.
    """

    total: jax.Array
    share: jax.Array


@dataclasses.dataclass(frozen=True)
class WorkerRound:
    """Runs the two halves of a round inside `shard_map`, where states have a worker axis of size 1.

    Attributes:
      local_step, outer, fragments, delay, drift_weight, reference_steps: as given to `make_round`.
      inner_axes: mesh axes inside a worker.
      offload: whether the anchor is kept in host memory during the local steps.
    """

    local_step: LocalStep
    outer: optax.GradientTransformationExtraArgs
    fragments: Fragments = _WHOLE_MODEL
    delay: int = 0
    drift_weight: Literal["uniform", "steps"] = "uniform"
    reference_steps: int | None = None
    inner_axes: tuple[str, ...] = ()
    offload: bool = False

    @property
    def keeps_anchor(self) -> bool:
        """Returns whether the anchor must be stored between rounds, because it differs from the parameters."""
        return self.fragments.count > 1 or self.delay > 0

    def init(self, params: Params, rest: Rest) -> RoundState:
        """Initializes one worker's state from a model's trainable parameters and its rest."""
        inner = self.local_step.init(params)
        if not rest.is_nothing:
            inner = InnerState(inner, add_leading_axis(rest))
        fragments = (self.fragments.take(params, jnp.int32(i)) for i in range(self.fragments.count))
        outer = list(map(self.outer.init, fragments))
        state = RoundState(
            params=params,
            anchor=jax.tree.map(jnp.copy, params) if self.keeps_anchor else None,
            inner=inner,
            outer=outer[0] if len(outer) == 1 else jax.tree.map(lambda *x: jnp.stack(x), *outer),
            arrival=None,
            round=jnp.zeros((), jnp.int32),
            steps=jnp.zeros((), jnp.int32),
            skipped=jnp.zeros((), jnp.int32),
        )
        return add_leading_axis(state)

    def round(self, state: RoundState, batches: Batch, steps: jax.Array) -> tuple[RoundState, dict]:
        """Runs the local steps and the exchange, in the order that the delay requires."""
        if self.delay:
            return self.local(self.exchange(state), batches, steps)
        state, metrics = self.local(state, batches, steps)
        return self.exchange(state), metrics

    def local(self, state: RoundState, batches: Batch, steps: jax.Array) -> tuple[RoundState, dict]:
        """Takes `steps` inner steps on batches (1, H_max, ...), and returns the state and their mean metrics."""
        state, batches, steps = drop_leading_axis((state, batches, steps))
        anchor = state.anchor if self.keeps_anchor else state.params
        weights = self._target_weights(batches)
        carry = (state.params, state.inner, self._zero_metrics(state, batches))

        # The first D steps do not know the result of the exchange, which is then added to what they have reached.
        if self.delay:
            params, *rest = self._run_steps(carry, batches, weights, start=0, stop=self.delay)
            index = self._fragment_index(state)
            corrected = jax.tree.map(jnp.add, self.fragments.take(params, index), state.arrival)
            carry = (self.fragments.put(params, corrected, index), *rest)

        anchor_on_host = self.offload and not self.keeps_anchor
        if anchor_on_host:
            anchor = jax.device_put(anchor, jax.memory.Space.Host)
        params, inner, sums = self._run_steps(carry, batches, weights, self.delay, steps)
        if anchor_on_host:  # the barrier keeps XLA from fetching it before the steps are taken
            anchor, params = lax.optimization_barrier((anchor, params))
            anchor = jax.device_put(anchor, jax.memory.Space.Device)

        params, inner, dropped = reset_if_nonfinite(params, inner, anchor, select_backups(state.inner))

        if self.drift_weight == "steps":  # The pseudo-gradient is scaled by this worker's number of steps.
            weight = steps.astype(jnp.float32) / self.reference_steps
            params = jax.tree.map(lambda a, p: (a + weight * (p - a)).astype(p.dtype), anchor, params)

        metrics = self._mean_metrics(sums, steps, weights)
        state = state._replace(
            params=params,
            anchor=anchor,
            inner=inner,
            arrival=None,
            round=state.round + 1 if self.delay else state.round,
            steps=state.steps + steps,
            skipped=state.skipped + dropped,
        )
        return add_leading_axis((state, metrics | {"local_steps": steps, "skipped": dropped}))

    def exchange(self, state: RoundState) -> RoundState:
        """Exchanges this round's fragment, and applies the outer step to it."""
        state = drop_leading_axis(state)
        index = self._fragment_index(state)
        sent = self.fragments.take(state.params, index)
        anchor = self.fragments.take(state.anchor, index)
        outer = self._take_outer_state(state.outer, index)
        if self.fragments.count > 1:
            # All reads come before the first write, so that XLA can write in place without a copy of the whole model.
            sent, anchor, outer = materialize_on_cpu((sent, anchor, outer))

        proposal = {"proposal": sent} if isinstance(self.outer, OuterOptimizer) else {}
        updates, outer = self.outer.update(
            jax.tree.map(jnp.subtract, anchor, sent),  # the pseudo-gradient
            outer,
            anchor,
            round=state.round,
            turn=lax.div(state.round, jnp.int32(self.fragments.count)),
            nonfinite=jnp.zeros((), jnp.int32),  # the local half has dropped such parameters
            **proposal,
        )
        new = optax.apply_updates(anchor, updates)

        state = state._replace(outer=self._put_outer_state(state.outer, outer, index))
        if self.keeps_anchor:
            state = state._replace(anchor=self.fragments.put(state.anchor, new, index))
        else:
            state = state._replace(anchor=None)
        if self.delay:
            return add_leading_axis(state._replace(arrival=jax.tree.map(jnp.subtract, new, sent)))
        params = self.fragments.put(state.params, new, index)
        return add_leading_axis(state._replace(params=params, round=state.round + 1))

    def first_loss(self, params: Params, inner: OptState, batches: Batch) -> jax.Array:
        """Returns the loss of the first local step as float32 (1,). XLA eliminates the rest of that step."""
        params, inner, batch = drop_leading_axis((params, inner, drop_leading_axis(batches)))
        loss = self.local_step.step(params, inner, batch)[2]["loss"].astype(jnp.float32)
        return (lax.pmean(loss, self.inner_axes) if self.inner_axes else loss)[None]

    def _target_weights(self, batches: Batch) -> Weights | None:
        """Returns the target weights of each local step, or None if batches are unweighted.

        Communicates 4 bytes a step among the devices of an island, all at once.
        """
        weight_fn = getattr(self.local_step.step, "batch_weight", None)
        weights = None if weight_fn is None else jax.vmap(weight_fn)(batches)
        if weights is None:
            return None
        total = lax.psum(weights, self.inner_axes) if self.inner_axes else weights
        devices = lax.axis_size(self.inner_axes) if self.inner_axes else 1
        return Weights(total, relative_weight(weights, total / devices))

    def _run_steps(
        self, carry: PyTree, batches: Batch, weights: Weights | None, start: Scalar, stop: Scalar
    ) -> Any:
        """Runs the local steps `start` to `stop` - 1 on the carry (parameters, inner state, metric sums)."""

        def step(i, carry):
            params, inner, sums = carry
            batch = jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, i, 0, keepdims=False), batches)
            share = () if weights is None else (weights.share[i],)
            params, inner, metrics = self.local_step.step(params, inner, batch, *share)
            if weights is not None:
                # Means over targets are summed with their step's weight, so that the round's mean is per target too.
                means = _target_weighted_metrics(metrics)
                metrics = metrics | jax.tree.map(lambda x: weights.total[i] * x, means)
            return params, inner, jax.tree.map(lambda a, x: a + x.astype(jnp.float32), sums, metrics)

        return lax.fori_loop(start, stop, step, carry)

    def _mean_metrics(self, sums: dict[str, Any], steps: jax.Array, weights: Any) -> dict[str, Any]:
        """Turns the sums of the steps' metrics into means over the steps and the island."""
        metrics = jax.tree.map(lambda total: total / steps, sums)
        if weights is not None:  # the loss is then a sum over targets, of the steps that were taken
            total = jnp.sum(jnp.where(jnp.arange(weights.total.size) < steps, weights.total, 0.0))
            metrics |= jax.tree.map(lambda x: relative_weight(x, total), _target_weighted_metrics(sums))
            metrics["weight"] = total
        metrics |= metrics.pop("aux", {})
        if self.inner_axes:
            metrics = lax.pmean(metrics, self.inner_axes)
        return metrics

    def _zero_metrics(self, state: RoundState, batches: Batch) -> dict[str, Any]:
        """Returns a zero for each metric, after checking the step's results more clearly than JAX's loop would."""
        batch = jax.tree.map(lambda x: x[0], batches)
        params, inner, metrics = jax.eval_shape(self.local_step.step, state.params, state.inner, batch)
        check_same_types("parameters", state.params, params)
        check_same_types("inner state", state.inner, inner)
        for name, x in named_leaves(metrics):
            if x.shape != ():
                raise ValueError(
                    f"metrics of a local step must be scalars, got shape {x.shape} for {name!r}. Take its mean."
                )
        if taken := sorted(metrics.get("aux", {}).keys() & {*metrics, *_RESERVED_METRICS}):
            raise ValueError(
                f"the auxiliary value {taken[0]!r} has the name of one of a round's own metrics. Give it another name."
            )
        return jax.tree.map(lambda _: jnp.zeros((), jnp.float32), metrics)

    def _fragment_index(self, state: RoundState) -> jax.Array:
        return lax.rem(state.round, jnp.int32(self.fragments.count))

    def _take_outer_state(self, outer: OptState, index: jax.Array) -> Any:
        if self.fragments.count == 1:
            return outer
        return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, index, 0, keepdims=False), outer)

    def _put_outer_state(self, outer: OptState, new: OptState, index: jax.Array) -> Any:
        if self.fragments.count == 1:
            return new
        return jax.tree.map(lambda x, n: lax.dynamic_update_index_in_dim(x, n, index, 0), outer, new)


def _target_weighted_metrics(metrics: dict[str, Any]) -> dict[str, Any]:
    """Selects the metrics that are averaged by target weight, which are the loss and the auxiliary values."""
    return {name: x for name, x in metrics.items() if name in ("loss", "aux")}


def check_same_types(kind: str, before: PyTree, after: PyTree) -> None:
    if jax.tree.structure(before) != jax.tree.structure(after):
        raise TypeError(
            f"a local step must keep the structure of its {kind}, which it changed. Return the same tree."
        )
    pairs = zip(jax.tree.leaves_with_path(before), jax.tree.leaves(after), strict=True)
    for (path, old), new in pairs:
        if (old.shape, old.dtype) != (new.shape, new.dtype):
            raise TypeError(
                f"a local step must keep shapes and dtypes of its {kind}, but {path_name(path)!r} went from "
                f"{old.dtype}{list(old.shape)} to {new.dtype}{list(new.shape)}. Cast it back."
            )
