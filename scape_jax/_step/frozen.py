"""Which parameters an optimizer leaves alone, such as those that optax.partition gives to optax.set_to_zero."""

from collections.abc import Callable
from typing import Any

import jax
from jax.interpreters.partial_eval import dce_jaxpr


def frozen_leaves(update: Callable[..., Any], params: Any, state: Any) -> tuple[bool, ...]:
    """For each parameter whether (gradients, state, parameters) -> results makes no use of its gradient; nothing is run."""
    jaxpr = jax.make_jaxpr(update)(params, state, params).jaxpr
    _, used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return tuple(not x for x in used[: len(jax.tree.leaves(params))])
