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
from scape_gasloc.swarm.join import make_swarm
from scape_gasloc.train._run_clock import by_the_clock
from scape_jax import step_stats


def make_round(config: Config, tx: scape_jax.Optimizer, mesh: Workers) -> gasloc_jax.Round:
    """Builds the round for the model in `config`, given the optimizer `tx` from `inner_optimizer`."""
    loss_fn = models.loss_fn(config.model.build(), division_of(config))
    step_of = functools.partial(local_step, loss_fn, accumulate=config.data.accumulate)
    workers: Any = make_swarm(config, mesh) if config._is_member else mesh
    outer = make_outer(config)
    if stability := stability_of(outer):
        stability.checked.add(config.mesh.worker)  # by `check_stable`, which knows the rounds and the flags
    run_round = gasloc_jax.make_round(
        by_the_clock(tx, step_of),
        outer,
        workers,
        WORKER_AXIS,
        fragments=config.outer.fragments,
        delay=config.outer.delay,
        drift_weight=config.outer.drift_weight,
        reference_steps=config.outer.steps_per_round,
        replica=replica_of(config, mesh),
        offload=config.optimizer.offload_wanted,
    )
    rounds = config.run.steps // config.outer.steps_per_round
    warmup = math.ceil(config.schedule.warmup_fraction * rounds)
    # The payload is checked only while the learning rate is neither warming up nor nearly decayed.
    run_round._payload_check.rounds = range(warmup, (warmup + rounds) // 2)
    return run_round


def inner_optimizer(config: Config, tx: scape_jax.Optimizer, mesh: Workers) -> scape_jax.Optimizer:
    """Adapts `tx` to local steps, for workers of several devices."""
    replica = replica_of(config, mesh)
    return tx if replica is None else scape_jax.on_parts(tx, replica)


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
