"""Detects frozen parameters, such as those that optax.partition assigns to optax.set_to_zero."""

from collections.abc import Callable
from typing import Any

import jax
from jax.interpreters.partial_eval import dce_jaxpr

from _scape_common.typing import OptState, Params


def frozen_leaves(update: Callable[..., Any], params: Params, state: OptState) -> tuple[bool, ...]:
    """Returns for each parameter whether `update` ignores its gradient, by dead code elimination on the jaxpr."""
    jaxpr = jax.make_jaxpr(update)(params, state, params)
    _, used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return tuple(not x for x in used[: len(jax.tree.leaves(params))])
