"""Makes a round of gasloc_jax from settings: the local step that a worker repeats, and the outer optimizer."""

import functools
import math
from typing import Any

import optax

import gasloc_jax
import scape_jax
from _scape_common.mesh.shared_mesh import Workers, device_mesh
from gasloc_jax._outer.base import stability_of
from gasloc_jax._outer.stability import nesterov_recursion
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS, Config, division_of, update
from scape_gasloc.config._outer_section import FEW_BITS, WITHOUT_STEP
from scape_gasloc.train._make_swarm import make_swarm
from scape_gasloc.train._run_clock import by_the_clock
from scape_jax._core.exchange import step_stats


def make_round(config: Config, tx: scape_jax.Optimizer, mesh: Workers) -> gasloc_jax.Round:
    """Builds the round for the model in `config`, given the optimizer `tx` from `inner_optimizer`."""
    loss_fn = models.loss_fn(config.model.build(), division_of(config))
    step_of = functools.partial(local_step, loss_fn, accumulate=config.data.accumulate)
    workers: Any = make_swarm(config, mesh) if config.swarm.is_on else mesh
    outer = make_outer(config)
    if stability := stability_of(outer):
        stability.checked.add(config.mesh.worker)  # by `growth_warning`, whose advice names the settings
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


def make_outer(config: Config) -> gasloc_jax.OuterOptimizer:
    """Builds the outer optimizer that `config.outer` describes, communicating over the worker axis."""
    o = config.outer
    exchange: dict[str, Any] = dict(
        payload_dtype=gasloc_jax.make_payload(o.payload_dtype, random_signs=o.random_signs),
        # In an island of several devices, each device sends its shard of the parameters.
        island_axis=AXIS_NAME if config.mesh.data > 1 else None,
    )
    topology, momentum = make_topology(config), o.momentum_in_use
    if o.name == "diloco":
        return gasloc_jax.diloco(o.learning_rate, momentum, WORKER_AXIS, **exchange)
    if o.name == "local_sgd":
        return gasloc_jax.local_sgd(WORKER_AXIS, **exchange)
    if o.name in WITHOUT_STEP or (o.name == "local_dadam" and o.payload_dtype in FEW_BITS and o._averages):
        return getattr(gasloc_jax, o.name)(topology, WORKER_AXIS, **exchange)
    if o.name == "local_dadam":
        chain = optax.sgd(o.learning_rate, momentum=o.momentum, nesterov=True)
        return gasloc_jax.local_dadam(topology, WORKER_AXIS, outer=chain, **exchange)
    if o.name == "noloco":
        return gasloc_jax.noloco(
            o.learning_rate, momentum, topology=topology, axis_name=WORKER_AXIS, **exchange
        )
    chain = optax.sgd(o.learning_rate, momentum=momentum, nesterov=True)
    return gasloc_jax.gasloc(
        chain, topology, WORKER_AXIS, payload_density=o.payload_density, group_size=o.group_size, **exchange
    )


def make_topology(config: Config) -> gasloc_jax.Topology:
    """Builds the gossip topology. Random graphs are seeded by run.seed."""
    name = config.outer.topology or "random_pairs"
    if name == "random_ring":
        return gasloc_jax.random_ring(config.run.seed, peers=config.outer.peers)
    return gasloc_jax.random_pairs(config.run.seed) if name == "random_pairs" else getattr(gasloc_jax, name)()


def disagreement_growth(config: Config) -> float | None:
    """Returns the per-round growth factor of the squared consensus distance, without local updates (`Pool.growth`).

    None if the workers take the mean of their neighbours as it is, which never lets the disagreement grow, and for
    SPICE, whose mixing depends on the data.
    """
    o, workers, momentum = config.outer, config.mesh.worker, config.outer.momentum_in_use
    if o.name in WITHOUT_STEP or o.payload_density < 1:
        return None
    outer = make_outer(config)
    if o.name == "noloco":
        return outer.growth(workers)
    return outer.pool(workers).growth(*nesterov_recursion(o.learning_rate, momentum))


def growth_warning(config: Config) -> str | None:
    """Returns a warning if the outer step alone makes the workers diverge.

    This is no error: with a factor near 1 a short run ends before it matters, and local updates are not modelled.
    """
    growth, o, momentum = disagreement_growth(config), config.outer, config.outer.momentum_in_use
    if growth is None or growth < 1.0:
        return None
    rounds = config.run.steps / (o.steps_per_round * o.fragments)  # in which any one fragment is exchanged
    growth_at = lambda m: disagreement_growth(update(config, {"outer.momentum": m})) or 0.0  # noqa: E731
    smaller = (m / 10 for m in range(9, -1, -1) if m / 10 < momentum)
    lower = next((m for m in smaller if growth_at(m) < 1.0), None)
    advice = "Use a smaller outer.learning_rate" if lower is None else f"Use outer.momentum {lower}"
    return (
        f"the squared disagreement of the workers grows by a factor of {growth:.3f} a round, 10^"
        f"{rounds * math.log10(growth):.1f} over the run, even without local updates. {advice}, or a denser "
        "outer.topology."
    )
