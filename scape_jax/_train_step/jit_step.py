"""Jits the gradients and the optimizer as one program, so that XLA can overlap the mask gather with computation."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import PartitionSpec

from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.mesh.replica import restrict_specs
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.typing import Batch, Grads, OptState, Params, PyTree
from scape_jax._core.density import Level
from scape_jax._core.varying import axis_tuple
from scape_jax._scape.telemetry import telemetry
from scape_jax._train_step.layout import StepLayout
from scape_jax._train_step.worker_step import optimizer_step, worker_step


def jit_train_step(
    loss_fn: Callable[..., Any],
    layout: StepLayout,
    *,
    level: Level,
    accumulate: int,
    has_aux: bool,
    with_telemetry: bool,
) -> Any:
    """Builds the jitted step (params, opt_state, rest, batch) -> (params, opt_state, state changes, metrics).

    It donates the first two arguments. `level` restricts the density levels, among which it selects by the step count.
    """
    update = _make_update_fn(layout, level, accumulate, with_telemetry)
    step = _shard_map_worker_step(loss_fn, layout, update, accumulate=accumulate, has_aux=has_aux)
    if not layout.offload:
        return jax.jit(step, donate_argnums=(0, 1))

    def step_with_offload(
        params: Params, opt_state: OptState, rest: PyTree, batch: Batch
    ) -> tuple[Any, Any, Any, Any]:
        # Leaf by leaf, so that XLA has one on its way to the device while another is updated and a third one leaves.
        params, opt_state, changes, metrics = step(params, opt_state, rest, batch)
        return params, layout.move_offloaded(opt_state, jax.memory.Space.Host), changes, metrics

    return jax.jit(step_with_offload, donate_argnums=(0, 1))


def _make_update_fn(
    layout: StepLayout, level: Level, accumulate: int, with_telemetry: bool
) -> Callable[..., Any]:
    """Builds one worker's optimizer update, which runs on each device's shard if the worker has several devices."""
    replicated, state, replica = PartitionSpec(), layout.state.specs, layout.replica
    step = functools.partial(
        optimizer_step, layout.tx, level=level, parts=layout.parts, accumulate=accumulate
    )
    telemetry_fn: Callable[..., Any] = functools.partial(
        telemetry, axis_name=layout.axis_name, parts=layout.parts
    )
    if replica is not None:
        telemetry_fn = replica.on_parts(telemetry_fn, (state,), replicated)
        # Other transformations need unsharded parameters, so ours then enter shard_map themselves. An injected one cannot,
        # because a nested shard_map must not close over traced hyperparameters.
        if not layout.has_other_transformations or layout.tx.is_injected:
            step = replica.on_parts(
                step, (replica.specs, state, replica.specs, replicated), (replica.specs, state, replicated)
            )

    def update(params: Params, opt_state: OptState, grads: Grads, loss: jax.Array) -> Any:
        if axes := layout.replica_axes:
            grads, loss = jax.lax.pmean((grads, loss), axes)
        params, opt_state, metrics = shard_messages(step, axes)(params, opt_state, grads, loss)
        return params, opt_state, metrics | (telemetry_fn(opt_state) if with_telemetry else {})

    return update


def _shard_map_worker_step(
    loss_fn: Callable[..., Any], layout: StepLayout, update: Callable[..., Any], **options: Any
) -> Callable[..., Any]:
    """Maps `worker_step` over the workers, and leaves the partitioning inside a worker to XLA."""
    workers = axis_tuple(layout.axis_name)
    batch_axes = (*workers, *layout.replica_axes) if layout.replica_axes else layout.axis_name
    replicated, batch = PartitionSpec(), PartitionSpec(batch_axes)
    state, replica = layout.state.specs, layout.replica
    options["frozen"] = layout.frozen
    step = functools.partial(worker_step, loss_fn, layout.tx, update, batch_axes, layout.on_host, **options)
    if replica is None:
        return layout.shard_map(
            step, (replicated, state, replicated, batch), (replicated, state, replicated, replicated)
        )
    worker_specs = restrict_specs(state, workers)
    return shard_map_any_mesh(
        step,
        layout.mesh,
        (replicated, worker_specs, replicated, batch),
        (replicated, worker_specs, replicated, replicated),
        results=(replica.specs, state, replicated, replicated),
        axis_names=set(workers),
        check_vma=False,
    )
