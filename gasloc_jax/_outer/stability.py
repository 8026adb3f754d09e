"""Refuses an outer step that drives the workers apart by itself, and finds one that does not.

`_gossip/consensus.py` derives the growth of the consensus distance from a rule's linear recursion. The check covers
`nesterov_gossip`, `noloco` and SGD with momentum, and counts the noise of int4 only on the random graphs. A swarm only
warns.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from _scape_common._compat import warn
from gasloc_jax._gossip.graphs import Pool
from gasloc_jax._gossip.mix import Mixer
from gasloc_jax._gossip.spice import Sparse

_MARGIN = 0.1  # of the spectral gap, which an advised step keeps: one that is barely stable amplifies noise
_UNSTABLE = 1.0005  # a growth above the rounding of its computation
_MAX_GROWTH = 1e4  # of the squared distance in a run, so that the workers end a hundred times as far apart
_ASSUMED_ROUNDS = 1000  # of a run whose length a library cannot know
_IMPULSE = 1e-4  # too small to be clipped


class Recursion(NamedTuple):
    """Describes a linear outer rule without local steps, x <- carried x + mixed (x - mix(x)), by two square matrices.

    x holds a parameter and then its state, such as a velocity.
    """

    carried: Any
    mixed: Any


@dataclasses.dataclass
class StabilityCheck:
    """Checks an outer rule once for each number of workers.

    Attributes:
      recursion: returns the rule's recursion, or None if it is unknown.
      alternative: momentum -> the settings of this rule that suit it, in words and as a recursion.
      checked: the numbers of workers that need no further check.
    """

    mixer: Mixer
    recursion: Callable[[], Recursion | None]
    alternative: Callable[[float], tuple[str, Recursion]]
    checked: set[int] = dataclasses.field(default_factory=set)

    def check(self, pool: Pool, *, may_refuse: bool = True) -> bool:
        """Warns if the workers would drift apart even without local steps, and returns whether it has warned.

        Raises:
          ValueError: they would diverge within a run of usual length.
        """
        if not _is_analysed(self.mixer, pool) or pool.num_workers in self.checked:
            return False
        recursion = self.recursion()
        is_traced = any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(recursion))
        if recursion is None or is_traced or (growth := pool.growth(*recursion)) < _UNSTABLE:
            self.checked.add(pool.num_workers)
            return False
        # The momentum is the eigenvalue besides the parameter's 1.
        momentum = np.trace(np.array(recursion.carried, float)) - 1
        advice, _ = self.alternative(self.stable_momentum(pool, momentum))
        problem = (
            f"the outer step is unstable for {pool.num_workers} workers on the {pool.name} graph: their squared "
            f"consensus distance grows by a factor of {growth:.3f} a round, so they will diverge. Use {advice}."
        )
        if may_refuse and must_diverge(growth, _ASSUMED_ROUNDS):
            raise UnstableStep(problem)
        self.checked.add(pool.num_workers)
        warn(problem)
        return True

    def stable_momentum(self, pool: Pool, wanted: float) -> float:
        return stable_momentum(self.mixer, pool, lambda x: self.alternative(x)[1], wanted)


class UnstableStep(ValueError):
    """The outer step makes the workers diverge."""


def must_diverge(growth: float, rounds: float) -> bool:
    return growth > 1 and rounds * math.log(growth) > math.log(_MAX_GROWTH)


def _is_analysed(mixer: Mixer, pool: Pool) -> bool:
    """Returns False if the workers stay equal anyway, and for SPICE, whose mixing depends on the data."""
    return not mixer.keeps_workers_equal(pool) and not isinstance(mixer.payload, Sparse)


def is_stable(mixer: Mixer, pool: Pool, recursion: Recursion) -> bool:
    """Returns whether a rule brings the workers together with a margin, which is relative to mixing alone."""
    if not _is_analysed(mixer, pool):
        return True
    return pool.growth(*recursion) <= 1 - _MARGIN * (1 - pool.growth([[1]], [[-1]]))


def stable_momentum(
    mixer: Mixer, pool: Pool, recursion: Callable[[float], Recursion], wanted: float
) -> float:
    """Returns the highest momentum in tenths, up to `wanted`, for which a rule is stable."""
    tenths = range(min(9, round(10 * wanted)), 0, -1)
    return next((x / 10 for x in tenths if is_stable(mixer, pool, recursion(x / 10))), 0.0)


def chain_stability(chain: optax.GradientTransformation, mixer: Mixer) -> StabilityCheck:
    """Returns the check for a rule that gives theta - mix(theta) to an optax chain."""

    def recursion() -> Recursion | None:
        # Another thread is outside of the caller's trace and mesh. A chain may fail without the model's own tree.
        with contextlib.suppress(Exception), ThreadPoolExecutor(1) as thread:
            return thread.submit(_identify_recursion, chain).result()
        return None

    def alternative(momentum: float) -> tuple[str, Recursion]:
        rate = round(1 / (1 + momentum), 2)  # with which Nesterov's step does not overshoot the mix
        return f"optax.sgd({rate}, momentum={momentum}, nesterov=True)", nesterov_recursion(rate, momentum)

    return StabilityCheck(mixer, recursion, alternative)


def nesterov_recursion(rate: float, momentum: float) -> Recursion:
    """Returns the recursion of Nesterov's SGD: t <- g + mu t, and theta <- theta - rate (g + mu t)."""
    return _momentum_recursion(-rate * (1 + momentum), -rate * momentum**2, momentum)


def _momentum_recursion(first: float, second: float, momentum: float) -> Recursion:
    """Returns the recursion of (theta, t) <- (theta + first g + second t, g + momentum t), for g = theta - mix(theta)."""
    return Recursion(carried=[[1.0, second], [0.0, momentum]], mixed=[[first, 0.0], [1.0, 0.0]])


def _identify_recursion(chain: optax.GradientTransformation) -> Recursion | None:
    """Identifies SGD with any form of momentum by its impulse response, at the peak of its schedule. Else returns None."""
    impulses, zeros = np.array([_IMPULSE, -2 * _IMPULSE], np.float32), np.zeros(2, np.float32)
    initial = chain.init(zeros)
    has_count = bool(optax.tree.get_all_with_path(initial, "count"))

    def impulse_response(count: int) -> np.ndarray:
        state, updates = initial, []
        for gradient in (impulses, zeros, zeros, zeros):
            state = optax.tree.set(state, count=np.int32(count)) if has_count else state
            update, state = chain.update(gradient, jax.device_get(state), zeros)
            updates.append(np.asarray(update, np.float64) / impulses)
        return np.array(updates)

    counts = [2**power - 1 for power in range(16)] if has_count else [0]  # where to look for the peak
    response = max(map(impulse_response, counts), key=lambda x: abs(x[0, 0]))
    # After an impulse, the updates decay by the momentum in each step. A linear rule scales with the impulse, too.
    first, second, third, _ = response[:, 0]
    momentum = third / second if second else 0.0
    is_linear = np.allclose(response[:, 1], [first, second, third, third * momentum], rtol=1e-3)
    return _momentum_recursion(first, second, momentum) if is_linear else None


def check_wrapped(outer: optax.GradientTransformation, axis_sizes: dict[str, int]) -> None:
    """Runs a wrapped optimizer's `init` eagerly for its check, since jit makes tracers of injected hyperparameters."""
    init = lambda: outer.init(np.zeros(1, np.float32))  # noqa: E731
    for name, size in axis_sizes.items():
        init = jax.vmap(init, axis_name=name, axis_size=size)
    try:
        init()
    except UnstableStep:
        raise
    except TypeError, ValueError, LookupError, AttributeError:
        pass  # it needs the model's tree
