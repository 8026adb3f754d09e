"""Finds the point at which each worker computes its gradient, if its optimizer holds entries back as SCAPE does.

An entry may wait a hundred steps before it is sent, while a worker would keep pushing it as if it would never move.
The optimizer says how far the entry is about to move, and the worker's residual says which way. Nothing is sent or stored.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import optax

from _scape_common._compat import warn
from _scape_common.adapters.flatten import find_nodes
from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import OptState, Params


@jax.tree_util.register_static
@dataclasses.dataclass(eq=False)
class Probe:
    """Reaches optimizers as the extra argument `probe` of `update`, and asks for the lengths of their pending steps.

    They return these in place of updates, so that schedules and factors later in a chain apply to them too. Asked for
    `zeros` instead, they show what the chain adds by itself, such as weight decay.
    """

    zeros: bool = False
    is_answered: bool = False


def find_residuals(opt_state: OptState) -> dict[str, jax.Array]:
    """Returns the residuals (W, *shape) by their parameters' names. State types take part by a method `_residuals`."""
    states = find_nodes(opt_state, lambda x: hasattr(type(x), "_residuals"))
    return {name: x for state in states for name, x in state._residuals().items()}


def look_ahead(tx: optax.GradientTransformation, opt_state: OptState, params: Params) -> list[Any]:
    """Returns for each leaf of `params` the workers' look-ahead values (W, *shape), or None if they use the leaf as it is.

    Raises:
      ValueError: a residual has no parameter of its name and shape.
    """
    residuals, leaves = find_residuals(opt_state), named_leaves(params)
    if not residuals:
        return [None] * len(leaves)
    shapes = {name: x.shape for name, x in leaves}
    for name, residual in residuals.items():
        if shapes.get(name) != residual.shape[1:]:
            raise ValueError(
                f"the workers cannot look ahead, since SCAPE's state is for a parameter {name!r} of shape "
                f"{residual.shape[1:]}, which the loss does not get. Give the optimizer the same tree as the loss, and "
                "do not rearrange it in a wrapper. In a step of your own you can also leave out look_ahead."
            )
    steps = _pending_steps(tx, opt_state, params)
    if steps is None:
        warn(
            "a wrapper around SCAPE drops the extra arguments of update, so the workers cannot look ahead, and the loss "
            "ends higher. Make it an optax.GradientTransformationExtraArgs that passes on **extra_args."
        )
        return [None] * len(leaves)

    def look_ahead_leaf(name: str, x: jax.Array, step: jax.Array) -> jax.Array | None:
        if name not in residuals:
            return None
        moved = x[None] + step[None] * jnp.sign(residuals[name])
        return finite_or(moved.astype(x.dtype), x[None])

    return [look_ahead_leaf(*leaf, step) for leaf, step in zip(leaves, jax.tree.leaves(steps), strict=True)]


def _pending_steps(tx: optax.GradientTransformation, opt_state: OptState, params: Params) -> Params | None:
    """Returns how far the chain is about to move each entry for its residual, or None if the probe reached no optimizer."""

    def ask(probe: Probe) -> Params:
        update = optax.with_extra_args_support(tx).update
        return update(optax.tree.zeros_like(params), opt_state, params, value=jnp.zeros(()), probe=probe)[0]

    probe = Probe()
    steps = ask(probe)
    return optax.tree.sub(steps, ask(Probe(zeros=True))) if probe.is_answered else None


def look_ahead_on_worker(tx: optax.GradientTransformation, opt_state: OptState, params: Params) -> Params:
    """Returns one worker's point as a tree like `params`, given its shard of the state."""
    leaves, treedef = jax.tree.flatten(params)
    return treedef.unflatten(with_points(leaves, look_ahead(tx, opt_state, params)))


def with_points(leaves: list[jax.Array], points: list[Any]) -> list[jax.Array]:
    """Replaces each leaf for which this worker has a point (1, *shape)."""
    return [x if point is None else point[0] for x, point in zip(leaves, points, strict=True)]


def finite_or(predicted: jax.Array, params: jax.Array) -> jax.Array:
    """Falls back on the parameters, since a non-finite prediction would spoil the gradient, and that the next prediction."""
    return jnp.where(jnp.isfinite(predicted), predicted, params)
