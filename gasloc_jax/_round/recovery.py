"""Drops the round of a worker whose parameters are not finite.

Its parameters return to the anchor, and EMA weights, statistics and other state to their values at the start of the round.
An optimizer's moments restart from zero where they are not finite, which saves a copy of them.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.adapters.flatten import is_nnx_variable, nnx
from _scape_common.arrays.trees import path_name
from _scape_common.typing import Params, PyTree
from gasloc_jax._outer.base import any_nonfinite

# Fields that must not restart from zero: of optax's EMA, schedule-free optimizers, lookahead, Prodigy, D-Adaptation and DoG.
_NO_MOMENTS = {"ema", "z", "fast", "slow", "estim_lr", "max_dist", "estim_sq_dist"}


def _moment_flags(tree: PyTree, is_moment: bool = False) -> list[bool]:
    """Returns for each leaf whether it is a moment, or similar state of an optimizer of optax or scape_jax."""
    flags = []
    for path, node in jax.tree.leaves_with_path(tree, lambda x: _is_named_tuple(x) or _is_nnx_opt_state(x)):
        if _is_named_tuple(node):
            is_known = type(node).__module__.startswith(("optax.", "scape_jax."))
            for field, child in node._asdict().items():
                flags += _moment_flags(child, is_known and field not in _NO_MOMENTS)
        elif _is_nnx_opt_state(node):
            flags += [_NO_MOMENTS.isdisjoint(path_name(path).split("/"))] * len(jax.tree.leaves(node))
        else:
            flags.append(is_moment)
    return flags


def _is_named_tuple(x: Any) -> bool:
    return isinstance(x, tuple) and hasattr(x, "_fields")


def _is_nnx_opt_state(x: Any) -> bool:
    return is_nnx_variable(x) and isinstance(x, nnx().OptState)


def select_backups(state: PyTree) -> list[Any]:
    """Returns the leaves that a dropped round restores, with None in place of moments, counters and keys."""
    pairs = zip(jax.tree.leaves(state), _moment_flags(state), strict=True)
    return [x if _is_floating(x) and not is_moment else None for x, is_moment in pairs]


def reset_if_nonfinite(
    params: Params, state: PyTree, anchor: Params, backups: list[Any]
) -> tuple[Any, Any, jax.Array]:
    """Returns (parameters, other state, 1 if they were reset), given that state's backups from the start of the round."""
    nonfinite = any_nonfinite(params)
    leaves, treedef = jax.tree.flatten(state)
    # A leaf with a backup returns to it. The others are moments, which only lose their non-finite entries.
    moments = [x if old is None else None for x, old in zip(leaves, backups, strict=True)]

    def drop(params: Params, moments: list[Any]) -> tuple[Params, list[Any]]:
        return anchor, jax.tree.map(_zero_where_nonfinite, moments)

    # A loop of 0 or 1 iterations leaves big buffers where they are, which a conditional does not promise on a GPU. For a
    # CPU, XLA would compile the whole loop as one kernel, in a time that is quadratic in the leaves.
    params, moments = lax.platform_dependent(
        params,
        moments,
        cpu=lambda *kept: lax.cond(nonfinite > 0, drop, lambda *x: x, *kept),
        default=lambda *kept: lax.fori_loop(0, nonfinite, lambda _, x: drop(*x), kept),
    )
    # Out here, XLA sees that frozen weights need no copy.
    leaves = [
        moment if old is None else jnp.where(nonfinite > 0, old, x)
        for x, old, moment in zip(leaves, backups, moments, strict=True)
    ]
    return params, treedef.unflatten(leaves), nonfinite


def _is_floating(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _zero_where_nonfinite(x: jax.Array) -> jax.Array:
    return jnp.where(jnp.isfinite(x), x, 0) if _is_floating(x) else x
