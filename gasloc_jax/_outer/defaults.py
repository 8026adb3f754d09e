"""Completes an outer step of which the user has given one half, or nothing."""

import functools
from collections.abc import Callable
from numbers import Real
from typing import Any

import jax.numpy as jnp
import optax

from gasloc_jax._gossip.mix import Mixer
from gasloc_jax._gossip.spice import Sparse
from gasloc_jax._outer.stability import Recursion, is_stable, nesterov_recursion, stable_momentum

# A library does not know how long a run is. More momentum gains little in long runs, and ruins short ones.
MOMENTUM = 0.4
_SPICE_MOMENTUM = 0.2  # its paper's, since no analysis says what is stable


def rate_for(momentum: Any, topology: str | None = None) -> Any:
    """Returns the outer learning rate for a momentum. A higher one would make pairs of workers diverge.

    Nesterov's step moves a worker by rate x (1 + momentum) of its distance to the mix. On the exponential graph 1 is best.
    """
    rate = 1.05 / (1 + momentum) if topology == "exponential" else 1.15 - momentum / 2
    return round(min(1.0, float(rate)), 2) if isinstance(rate, Real) else jnp.minimum(1.0, rate)


def complete_step(
    mixer: Mixer, workers: int, rate: Any = None, momentum: Any = None, wanted: float = MOMENTUM
) -> tuple[Any, Any]:
    """Returns the (rate, momentum) of Nesterov's SGD, replacing each None by the highest stable value up to its default.

    Args:
      wanted: the default momentum.
    """
    pool, topology = mixer.topology.build(workers), mixer.topology.name
    if momentum is None:

        def recursion(momentum: float) -> Recursion:
            its_rate = float(rate) if isinstance(rate, Real) else rate_for(momentum, topology)
            return nesterov_recursion(its_rate, momentum)

        momentum = stable_momentum(mixer, pool, recursion, wanted)
    if rate is None:
        rate = rate_for(momentum, topology)
        if isinstance(momentum, Real):
            lower_rates = [x / 20 for x in range(19, 0, -1) if x / 20 < rate]  # in steps of 0.05
            for candidate in (rate, *lower_rates):
                if is_stable(mixer, pool, nesterov_recursion(candidate, float(momentum))):
                    return candidate, momentum
    return rate, momentum


def momentum_by_workers(
    mixer: Mixer, given: Any, recursion: Callable[[float], Recursion], wanted: float = MOMENTUM
) -> Callable[[int], Any]:
    """Returns W -> the momentum of a rule with this recursion, which is `given` unless that is None."""
    if given is not None:
        return lambda workers: given
    return functools.cache(
        lambda workers: stable_momentum(mixer, mixer.topology.build(workers), recursion, wanted)
    )


def nesterov_sgd(mixer: Mixer, rate: Any = None, momentum: Any = None) -> optax.GradientTransformation:
    """Builds Nesterov's SGD. What is None is chosen when it is traced, since that depends on the number of workers."""
    if rate is not None and momentum is not None:
        return optax.sgd(rate, momentum, nesterov=True)
    wanted = _SPICE_MOMENTUM if isinstance(mixer.payload, Sparse) else MOMENTUM
    resolve = functools.cache(lambda workers: complete_step(mixer, workers, rate, momentum, wanted))

    def update(*args: Any) -> Any:
        return optax.sgd(*resolve(mixer.num_workers), nesterov=True).update(*args)

    # The state depends only on whether the rate is a schedule.
    init = optax.sgd(1.0 if rate is None else rate, MOMENTUM, nesterov=True).init
    return optax.GradientTransformation(init, update)
