"""Jits the gradients and the optimizer as one program, so that XLA can overlap the mask gather with computation."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import PartitionSpec

from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.collectives.latency_hiding import jit_hiding_latency
from _scape_common.split.stages import SplitLoss
from _scape_common.typing import Batch, Grads, OptState, Params, PyTree
from scape_jax._core.density import Level
from scape_jax._scape.telemetry import telemetry
from scape_jax._train_step.layout import StepLayout
from scape_jax._train_step.worker_step import optimizer_step, worker_step


def jit_train_step(
    split_loss: Callable[..., SplitLoss],
    layout: StepLayout,
    *,
    level: Level,
    accumulate: int,
    with_telemetry: bool,
) -> Any:
    """Builds the jitted step (params, opt_state, rest, batch) -> (params, opt_state, state changes, metrics).

    It donates the first two arguments. `level` restricts the warm-up's densities, among which it selects by the step count.
    """
    replicated, state = PartitionSpec(), layout.state.specs
    telemetry_fn: Callable[..., Any] = functools.partial(
        telemetry, axis_name=layout.axis_name, parts=layout.parts
    )
    if layout.replica is not None:
        telemetry_fn = layout.replica.on_parts(telemetry_fn, (state,), replicated)

    def update(params: Params, opt_state: OptState, grads: Grads, loss: jax.Array) -> Any:
        if axes := layout.replica_axes:
            grads, loss = jax.lax.pmean((grads, loss), axes)
        update_fn = make_update_fn(layout, level, accumulate)
        params, opt_state, metrics = update_fn(params, opt_state, grads, loss, None)
        return params, opt_state, metrics | (telemetry_fn(opt_state) if with_telemetry else {})

    step = layout.map_workers(
        functools.partial(worker_step, split_loss, layout.tx, update, layout.on_host),
        (layout.param_specs, state, replicated, PartitionSpec(layout.batch_axes)),
        (layout.param_specs, state, replicated, replicated),
    )

    def step_with_offload(
        params: Params, opt_state: OptState, rest: PyTree, batch: Batch
    ) -> tuple[Any, Any, Any, Any]:
        # Leaf by leaf, so that XLA has one on its way to the device while another is updated and a third one leaves.
        params, opt_state, changes, metrics = step(params, opt_state, rest, batch)
        return params, layout.move_offloaded(opt_state, jax.memory.Space.Host), changes, metrics

    return jit_hiding_latency(step_with_offload if layout.offload else step, layout.mesh, (0, 1))


def make_update_fn(layout: StepLayout, level: Level = None, accumulate: int = 1) -> Callable[..., Any]:
    """Builds one worker's `optimizer_step`, which runs on each device's shard if the worker has several devices."""
    replicated, state, replica = PartitionSpec(), layout.state.specs, layout.replica
    step: Callable[..., Any] = functools.partial(
        optimizer_step, layout.tx, level=level, parts=layout.parts, accumulate=accumulate
    )
    # Other transformations need unsharded parameters, so ours then enter shard_map themselves. An injected one cannot,
    # because a nested shard_map must not close over traced hyperparameters.
    if replica is not None and (not layout.has_other_transformations or layout.tx.is_injected):
        in_specs = replica.specs, state, replica.specs, replicated, replicated
        step = replica.on_parts(step, in_specs, (replica.specs, state, replicated))
    return shard_messages(step, layout.replica_axes)
