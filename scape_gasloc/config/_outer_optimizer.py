"""Builds the outer optimizer that the settings describe, and says whether it keeps the workers together."""

import math
from typing import Any

import optax

import gasloc_jax
from gasloc_jax.stability import UnstableStep, must_diverge, nesterov_recursion
from scape_gasloc._fields import update
from scape_gasloc.config._config import AXIS_NAME, WORKER_AXIS, Config
from scape_gasloc.config._outer_section import FEW_BITS, WITHOUT_STEP


def make_outer(config: Config) -> gasloc_jax.OuterOptimizer:
    """Builds the outer optimizer that `config.outer` describes, communicating over the worker axis."""
    settings = config.outer
    exchange: dict[str, Any] = dict(
        payload_dtype=gasloc_jax.make_payload(settings.payload_dtype, random_signs=settings.random_signs),
        # In an island of several devices, each device sends its shard of the parameters.
        island_axis=AXIS_NAME if config.mesh.data > 1 else None,
    )
    topology, momentum = make_topology(config), settings.momentum_in_use
    if settings.name == "diloco":
        return gasloc_jax.diloco(settings.learning_rate, momentum, WORKER_AXIS, **exchange)
    if settings.name == "local_sgd":
        return gasloc_jax.local_sgd(WORKER_AXIS, **exchange)
    # With fewer than 8 bits on the complete graph, workers send pseudo-gradients and not parameters. local_dadam then has
    # no outer step, like the methods in WITHOUT_STEP.
    sends_pseudo_gradients = settings.payload_dtype in FEW_BITS and settings._averages_globally
    if settings.name in WITHOUT_STEP or (settings.name == "local_dadam" and sends_pseudo_gradients):
        return getattr(gasloc_jax, settings.name)(topology, WORKER_AXIS, **exchange)
    if settings.name == "local_dadam":
        nesterov = optax.sgd(settings.learning_rate, momentum=settings.momentum, nesterov=True)
        return gasloc_jax.local_dadam(topology, WORKER_AXIS, outer=nesterov, **exchange)
    if settings.name == "noloco":
        return gasloc_jax.noloco(
            settings.learning_rate, momentum, topology=topology, axis_name=WORKER_AXIS, **exchange
        )
    nesterov = optax.sgd(settings.learning_rate, momentum=momentum, nesterov=True)
    exchange |= {"payload_density": settings.payload_density, "group_size": settings.group_size}
    return gasloc_jax.gasloc(nesterov, topology, WORKER_AXIS, **exchange)


def make_topology(config: Config) -> gasloc_jax.Topology:
    """Builds the gossip topology. Random graphs are seeded by run.seed."""
    name = config.outer.topology or "random_pairs"
    if name == "random_ring":
        return gasloc_jax.random_ring(config.run.seed, peers=config.outer.peers)
    if name == "random_pairs":
        return gasloc_jax.random_pairs(config.run.seed)
    return getattr(gasloc_jax, name)()


def disagreement_growth(config: Config) -> float | None:
    """Returns the factor by which an outer step alone multiplies the workers' squared distance from their mean.

    Returns None for the methods in WITHOUT_STEP, whose plain averaging never lets that distance grow, and for sparse
    gossip, whose mixing depends on the data.
    """
    settings, workers, momentum = config.outer, config.mesh.worker, config.outer.momentum_in_use
    if settings.name in WITHOUT_STEP or settings.payload_density < 1:
        return None
    outer = make_outer(config)
    if settings.name == "noloco":
        return outer.growth(workers)  # It has its own recursion, in place of Nesterov's.
    return outer.pool(workers).growth(*nesterov_recursion(settings.learning_rate, momentum))


def check_stable(config: Config, step: int) -> None:
    """Raises ValueError if the outer step must make the workers diverge between `step` and the run's end."""
    if (growth := disagreement_growth(config)) and must_diverge(growth, _count_exchanges(config, step)):
        raise UnstableStep(f"the outer step is unstable: {growth_warning(config)}")


def _count_exchanges(config: Config, step: int = 0) -> float:
    """Returns how often any one fragment is exchanged from `step` on."""
    return (config.run.steps - step) / (config.outer.steps_per_round * config.outer.fragments)


def growth_warning(config: Config) -> str | None:
    """Returns a warning if the outer step alone drives the workers apart, which a short run may bear."""
    growth, momentum = disagreement_growth(config), config.outer.momentum_in_use
    if growth is None or growth < 1.0:
        return None

    def is_stable_with(other_momentum: float) -> bool:
        other_growth = disagreement_growth(update(config, {"outer.momentum": other_momentum}))
        return other_growth is None or other_growth < 1.0

    lower_momenta = (tenths / 10 for tenths in reversed(range(10)) if tenths / 10 < momentum)
    stable = next(filter(is_stable_with, lower_momenta), None)
    advice = "Use a smaller outer.learning_rate" if stable is None else f"Use outer.momentum {stable}"
    return (
        f"the squared disagreement of the workers grows by a factor of {growth:.3f} a round, 10^"
        f"{_count_exchanges(config) * math.log10(growth):.1f} over the run, even without local updates. {advice}, or a "
        "denser outer.topology."
    )
