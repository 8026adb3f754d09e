"""Wraps the step of a method in which each worker clips its local gradient and keeps per-worker buffers."""

from collections.abc import Callable
from typing import Any, Unpack

import jax
import jax.numpy as jnp
import optax

from _scape_common.arrays.trees import add_leading_axis, describe_mismatch, drop_leading_axis
from _scape_common.typing import Grads, OptState, Params
from scape_jax._core.exchange import Control, Exchange
from scape_jax._core.layout import BLOCK_SIZE, leaf_layouts
from scape_jax._core.leaf_mask import depend_on
from scape_jax._core.step_args import StepArgs


def make_local_rule(
    state_type: Any,
    step: Callable[..., Any],
    exchange: Exchange,
    init_fields: Any = None,
    piggyback: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Turns a method's `step` into an optax transformation that clips, skips steps and manages the worker axis.

    Args:
      state_type: a NamedTuple with `count`, `stats` and the method's own fields, of which it names some as `per_worker`.
      step: maps (clipped gradients, fields, params, count) to (updates, new fields).
      init_fields: maps the parameters to those fields that do not start as zeros.
      piggyback: `step` also takes a vector of scalars and returns its mean, which spares them an all-reduce of their own.
    """
    names = [name for name in state_type._fields if name not in ("count", "stats")]

    def init(params):
        # Raises if a leaf is not floating-point.
        leaf_layouts(params, density=1.0, block_size=BLOCK_SIZE)
        initial = init_fields(params) if init_fields else {}
        zeros = lambda: jax.tree.map(lambda p: jnp.zeros(jnp.shape(p), jnp.float32), params)  # noqa: E731
        fields = add_worker_axis({name: zeros() for name in names if name not in initial} | initial)
        return state_type(count=jnp.zeros((), jnp.int32), stats=exchange.init_stats(), **fields)

    def add_worker_axis(fields):
        return fields | {name: add_leading_axis(fields[name]) for name in state_type.per_worker}

    def update(updates: Grads, state: OptState, params: Params = None, **extra_args: Unpack[StepArgs]) -> Any:
        """Clips the local gradients and runs `step`. A skipped step keeps the old fields, and its updates are zero."""
        gradients = exchange.gradients(updates, state, init, extra_args)
        old = {name: getattr(state, name) for name in names}
        local = old | {name: drop_leading_axis(old[name]) for name in state_type.per_worker}

        def clip_and_step(factor, grads, *scalars):
            grads = gradients.treedef.unflatten([factor * g for g in grads])
            return step(grads, dict(local), params, state.count, *scalars)

        if piggyback:
            squares, factor, control = exchange.local_norm(gradients)
            scalars = jnp.array([squares, factor, *control], jnp.float32)
            steps, new, scalars = clip_and_step(factor, gradients.float32, scalars)
            stats, ok = exchange.decide_from_local_norms(scalars[:2], Control(*scalars[2:]), state.stats)
            is_valid = ok & jnp.isfinite(stats.grad_norm)
        else:
            factor, _, stats, ok = exchange.clip_local(gradients, state.stats)
            steps, new = clip_and_step(factor, exchange.zero_nonfinite(gradients.float32))
            is_valid = ok
        if mismatch := describe_mismatch((steps, new), (updates, local)):
            raise ValueError(
                f"the method's step returned other structures or shapes than it got: {mismatch}. Return a tree like the "
                f"gradients, and keep the types of the fields {names}."
            )
        may_write = depend_on(steps, is_valid)
        new = jax.tree.map(
            lambda x, before: jnp.where(may_write, x, before).astype(before.dtype), add_worker_axis(new), old
        )
        if not exchange.skip_nonfinite:  # propagate NaN, so that nobody mistakes the step for a valid one
            steps = jax.tree.map(lambda u: jnp.where(jnp.isfinite(stats.grad_norm), u, jnp.nan), steps)
        steps = [jnp.where(ok, u, 0.0) for u in jax.tree.leaves(steps)]
        count = jnp.where(is_valid, optax.safe_increment(state.count), state.count)
        return gradients.updates(steps, params), state_type(count=count, stats=stats, **new)

    return optax.GradientTransformationExtraArgs(init, update)
