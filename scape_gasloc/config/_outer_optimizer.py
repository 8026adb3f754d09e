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
    exchange |= {"payload_density": o.payload_density, "group_size": o.group_size}
    return gasloc_jax.gasloc(chain, topology, WORKER_AXIS, **exchange)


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
    growth_at = lambda m: disagreement_growth(update(config, {"outer.momentum": m})) or 0.0  # noqa: E731
    smaller = (m / 10 for m in range(9, -1, -1) if m / 10 < momentum)
    lower = next((m for m in smaller if growth_at(m) < 1.0), None)
    advice = "Use a smaller outer.learning_rate" if lower is None else f"Use outer.momentum {lower}"
    return (
        f"the squared disagreement of the workers grows by a factor of {growth:.3f} a round, 10^"
        f"{_count_exchanges(config) * math.log10(growth):.1f} over the run, even without local updates. {advice}, or a "
        "denser outer.topology."
    )
