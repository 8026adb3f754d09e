"""Makes a round of gasloc_jax from settings: the local step that a worker repeats, and the outer optimizer."""

import functools
import math
from typing import Any

import optax

import gasloc_jax
import scape_jax
from _scape_common.mesh.shared_mesh import Workers, device_mesh
from gasloc_jax.stability import stability_of
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS, Config, division_of
from scape_gasloc.config._outer_optimizer import make_outer
from scape_gasloc.train._run_clock import clocked_optimizer, clocked_step
from scape_gasloc.train.schedules import Schedule
from scape_jax import step_stats


def make_round(
    config: Config, schedule: Schedule, mesh: Workers, workers: Any = None, settling_steps: int = 1
) -> tuple[scape_jax.Optimizer, gasloc_jax.Round]:
    """Builds the inner optimizer, and the round of local steps and one outer step that applies it.

    `workers` replaces the mesh as the group that exchanges. The learning rate of a worker that
    joins late warms up for `settling_steps`.
    """
    replica = replica_of(config, mesh)
    tx = clocked_optimizer(config, schedule, settling_steps)
    if replica is not None:
        tx = scape_jax.on_parts(tx, replica)
    loss_fn = models.loss_fn(config.model.build(), division_of(config))
    step_of = functools.partial(local_step, loss_fn, accumulate=config.data.accumulate)
    outer = make_outer(config)
    if stability := stability_of(outer):
        # Mark the library's stability check as done. The trainer has its own, `check_stable`, whose errors name flags.
        stability.checked.add(config.mesh.worker)
    run_round = gasloc_jax.make_round(
        clocked_step(tx, step_of),
        outer,
        mesh if workers is None else workers,
        WORKER_AXIS,
        fragments=config.outer.fragments,
        delay=config.outer.delay,
        drift_weight=config.outer.drift_weight,
        reference_steps=config.outer.steps_per_round,
        replica=replica,
        offload=config.optimizer.offload_wanted,
    )
    rounds = config.run.steps // config.outer.steps_per_round
    warmup = math.ceil(config.schedule.warmup_fraction * rounds)
    # The round checks its payload's compression only in the first half of the rounds after the warm-up, when the learning
    # rate is still high.
    run_round._payload_check.rounds = range(warmup, (warmup + rounds) // 2)
    return tx, run_round


def replica_of(config: Config, mesh: Workers) -> Any:
    """Returns how the parameters are sharded over a worker's devices, or None if a worker has one device."""
    division, model = division_of(config), config.model.build()
    if division is None:
        return None
    specs, axes = models.param_specs(model, division), (WORKER_AXIS, AXIS_NAME)
    return scape_jax.make_replica(models.abstract_params(model), specs, device_mesh(mesh), axes)


def local_step(loss_fn: Any, tx: optax.GradientTransformation, accumulate: int) -> gasloc_jax.LocalStep:
    """Builds a local step with gradient accumulation, which also reports the gradient norm and clip factor."""

    def accumulate_grads(loss_fn):
        return functools.partial(scape_jax.loss_and_grads, loss_fn, accumulate=accumulate)

    plain = gasloc_jax.make_local_step(loss_fn, tx, value_and_grad=accumulate_grads)

    @functools.wraps(plain.step)  # keeps its attributes, which describe the batches
    def step(params, state, batch, *share):
        params, state, measured = plain.step(params, state, batch, *share)
        stats = step_stats(state)
        return params, state, {**measured, "grad_norm": stats.grad_norm, "clip_factor": stats.clip_factor}

    return gasloc_jax.LocalStep(plain.init, step)
