"""The frame of methods in which each worker clips its own gradient and keeps buffers like the parameters."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from scape_jax._core.exchange import Exchange
from scape_jax._core.kept import after
from scape_jax._core.layout import BLOCK_SIZE, leaf_layouts


def rule_with_buffers(
    kind: Any, step: Callable[..., tuple[Any, dict[str, Any]]], exchange: Exchange
) -> optax.GradientTransformationExtraArgs:
    """The transformation around a method's `step`: clipping, skipped steps, and the worker axis of the buffers.

    Args:
      kind: type of the state: a count, float32 buffers like the parameters, which it names `per_worker`, and `stats`.
      step: (this worker's gradients, {name: buffer}, params, count) -> (updates, new buffers); the updates are equal on
        all workers.
      exchange: settings of the exchange; each worker clips its own gradient.
    """

    def init(params):
        # Raises if a leaf is not floating-point.
        leaf_layouts(params, density=1.0, block_size=BLOCK_SIZE)
        zeros = lambda: jax.tree.map(lambda p: jnp.zeros((1, *jnp.shape(p)), jnp.float32), params)  # noqa: E731
        buffers = {name: zeros() for name in kind.per_worker}
        return kind(count=jnp.zeros((), jnp.int32), stats=exchange.init_stats(), **buffers)

    def update(updates, state, params=None, **extra_args):
        gradients = exchange.gradients(updates, state, init, extra_args)
        factor, _, stats, ok = exchange.clip_own(gradients, state.stats)
        grads = [factor * g for g in exchange.for_residual(gradients.float32)]

        old = {name: getattr(state, name) for name in kind.per_worker}
        own = {name: jax.tree.map(lambda x: x[0], tree) for name, tree in old.items()}
        steps, own = step(gradients.treedef.unflatten(grads), own, params, state.count)
        write = after(steps, ok)
        new = {
            name: jax.tree.map(lambda x, before: jnp.where(write, x[None], before), own[name], tree)
            for name, tree in old.items()
        }
        if not exchange.skip_nonfinite:  # a step that nobody may take for a sound one
            steps = jax.tree.map(lambda u: jnp.where(jnp.isfinite(stats.grad_norm), u, jnp.nan), steps)
        steps = [jnp.where(ok, u, 0.0) for u in jax.tree.leaves(steps)]
        count = jnp.where(ok, optax.safe_increment(state.count), state.count)
        return gradients.updates(steps, params), kind(count=count, stats=stats, **new)

    return optax.GradientTransformationExtraArgs(init, update)
