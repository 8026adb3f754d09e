"""The program of a step: gradients and optimizer in one jit, so that XLA can hide the gather of masks behind the former."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import PartitionSpec

from pallas_kernels.workers._mesh.mapped import mapped
from pallas_kernels.workers._mesh.replica import only
from scape_jax._core.density import Level
from scape_jax._core.worker_types import axes_of
from scape_jax._scape.telemetry import telemetry
from scape_jax._step.layout import StepLayout
from scape_jax._step.worker_step import optimizer_step, worker_step


def step_program(
    loss_fn: Callable[..., Any],
    layout: StepLayout,
    *,
    level: Level,
    accumulate: int,
    has_aux: bool,
    with_telemetry: bool,
) -> Any:
    """The jitted (params, opt_state, rest, batch) -> (params, opt_state, changes of the rest, metrics) on all workers.

    It donates the first two.

    level: what is known of the density of all its steps. The program chooses among the rest by the step count.
    """
    update = _update(layout, level, accumulate, with_telemetry)
    step = _on_workers(loss_fn, layout, update, accumulate=accumulate, has_aux=has_aux)
    if not layout.offload:
        return jax.jit(step, donate_argnums=(0, 1))

    def on_host_between(params: Any, opt_state: Any, rest: Any, batch: Any) -> tuple[Any, Any, Any, Any]:
        # Leaf by leaf, so that XLA has one on its way to the device while another is updated and a third one leaves.
        params, opt_state, changes, metrics = step(params, opt_state, rest, batch)
        return params, layout.moved(opt_state, jax.memory.Space.Host), changes, metrics

    return jax.jit(on_host_between, donate_argnums=(0, 1))


def _update(layout: StepLayout, level: Level, accumulate: int, with_telemetry: bool) -> Callable[..., Any]:
    """`optimizer_step` of one worker. If that has several devices, the optimizer runs on every device's own part."""
    whole, state, replica = PartitionSpec(), layout.state.specs, layout.replica
    step = functools.partial(
        optimizer_step, layout.tx, level=level, parts=layout.parts, accumulate=accumulate
    )
    figures: Callable[..., Any] = functools.partial(telemetry, axis_name=layout.axis_name, parts=layout.parts)
    if replica is not None:
        figures = replica.on_parts(figures, (state,), whole)
        # Other transformations need whole parameters, and ours then go to the parts themselves. An injected one cannot: JAX
        # does not let a nested shard_map close over its traced hyperparameters.
        if not layout.has_other_transformations or layout.tx.is_injected:
            step = replica.on_parts(
                step, (replica.specs, state, replica.specs, whole), (replica.specs, state, whole)
            )

    def update(*args: Any) -> Any:
        params, opt_state, metrics = step(*args)
        return params, opt_state, metrics | (figures(opt_state) if with_telemetry else {})

    return update


def _on_workers(
    loss_fn: Callable[..., Any], layout: StepLayout, update: Callable[..., Any], **options: Any
) -> Callable[..., Any]:
    """`worker_step` on all workers; if they have several devices each, XLA divides the model over these by its specs."""
    whole, batch = PartitionSpec(), PartitionSpec(layout.axis_name)
    state, replica = layout.state.specs, layout.replica
    options["frozen"] = layout.frozen
    step = functools.partial(
        worker_step, loss_fn, layout.tx, update, layout.axis_name, layout.on_host, **options
    )
    if replica is None:
        return layout.mapped(step, (whole, state, whole, batch), (whole, state, whole, whole))
    workers = axes_of(layout.axis_name)
    on_workers = only(state, workers)
    return mapped(
        step,
        layout.mesh,
        (whole, on_workers, whole, batch),
        (whole, on_workers, whole, whole),
        results=(replica.specs, state, whole, whole),
        axis_names=set(workers),
        check_vma=False,
    )
