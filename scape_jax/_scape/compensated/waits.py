"""Defines what follows from the steps tau that an entry has waited: its score, its step, its momentum and the look-ahead."""

from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.trees import named_leaves, path_name
from _scape_common.typing import Grads, OptState
from scape_jax._scape.options import ScapeOptions

_EARLY_STEPS = 100
_LOOK_AHEAD = 0.5  # the share of an entry's next step. A worker knows the sign of the mean only roughly.


def _earliness(count: jax.Array) -> jax.Array:
    """Returns 1 in a run's first steps, in which gradients go stale quickly, and then falls as 1 / t."""
    return jnp.minimum(1.0, _EARLY_STEPS / (count + 1.0))


def default_score(moment: jax.Array, tau: jax.Array) -> jax.Array:
    """Weights the moment by the wait. AdamS moves all entries equally fast, so small gradients must not starve."""
    return jnp.abs(moment) * tau


def missed_distance(opts: ScapeOptions, tau: jax.Array) -> jax.Array:
    """Returns how many of its steps dense AdamS adds up in tau: it moves straight for 1 / (1-b1), and then diffuses."""
    tau = tau.astype(jnp.float32)
    return jnp.minimum(tau, jnp.sqrt(tau / (1 - opts.b1)))


def step_length(opts: ScapeOptions, tau: jax.Array, agreement: jax.Array, count: jax.Array) -> jax.Array:
    """Returns s. Dense AdamS goes further where a gradient stands out from its noise, which the agreement measures.

    Early in a run a gradient changes along such a long step, so only half of the missed distance is made up.
    """
    return 1 + (1 - _earliness(count) / 2) * agreement * (missed_distance(opts, tau) - 1)


def kept_momentum(opts: ScapeOptions, tau: jax.Array, count: jax.Array) -> jax.Array:
    """Returns k, the share of m_t that an entry keeps in the step after `count` others.

    Without it momentum would decay once for each time that the entry is sent, and so last tau times as long. That averages
    out noise late in a run. Early on it drives weights for hundreds of steps along gradients that have long vanished.
    """
    return 1 / (1 + _earliness(count) * (1 - opts.b1) * (tau - 1))


def pending_steps(opts: ScapeOptions, learning_rate: Any, zeros: Grads, state: OptState) -> Grads:
    """Returns the look-ahead's share of the update that each entry would get now, if its gradient were positive.

    `learning_rate` is None for the bare rule, whose updates are not negated.
    """
    ages = dict(named_leaves(state.age))
    rate = learning_rate(state.count) if callable(learning_rate) else learning_rate
    first_step = (1 - opts.b1) / jnp.sqrt(1 - opts.b2)  # of AdamS, for an entry without momentum
    share = _LOOK_AHEAD * (1 - _earliness(state.count))  # early on, it makes a high learning rate unstable
    unit = share * first_step * (1.0 if rate is None else -rate)

    def for_leaf(path: tuple, zero: jax.Array) -> jax.Array:
        age = ages.get(path_name(path))
        return zero if age is None else unit * missed_distance(opts, age)

    return jax.tree.map_with_path(for_leaf, zeros)
