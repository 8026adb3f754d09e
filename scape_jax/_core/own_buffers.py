"""The frame of methods in which each worker clips its own gradient and keeps buffers of its own."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from pallas_kernels.workers._arrays.trees import difference
from scape_jax._core.exchange import Control, Exchange
from scape_jax._core.kept import after
from scape_jax._core.layout import BLOCK_SIZE, leaf_layouts


def rule_with_buffers(
    kind: Any, step: Callable[..., Any], exchange: Exchange, start: Any = None, piggyback: bool = False
) -> optax.GradientTransformationExtraArgs:
    """The transformation around a method's `step`: clipping, skipped steps, and the worker axis of the buffers.

    kind, step, start, piggyback: `state`, `step`, `init` and `piggyback` of `make_method`.
    """
    names = [name for name in kind._fields if name not in ("count", "stats")]

    def init(params):
        # Raises if a leaf is not floating-point.
        leaf_layouts(params, density=1.0, block_size=BLOCK_SIZE)
        given = start(params) if start else {}
        zeros = lambda: jax.tree.map(lambda p: jnp.zeros(jnp.shape(p), jnp.float32), params)  # noqa: E731
        fields = stored({name: zeros() for name in names if name not in given} | given)
        return kind(count=jnp.zeros((), jnp.int32), stats=exchange.init_stats(), **fields)

    def stored(fields):
        return fields | {name: jax.tree.map(lambda x: x[None], fields[name]) for name in kind.per_worker}

    def update(updates, state, params=None, **extra_args):
        gradients = exchange.gradients(updates, state, init, extra_args)
        old = {name: getattr(state, name) for name in names}
        own = old | {name: jax.tree.map(lambda x: x[0], old[name]) for name in kind.per_worker}

        def stepped(factor, grads, *note):
            grads = gradients.treedef.unflatten([factor * g for g in grads])
            return step(grads, dict(own), params, state.count, *note)

        if piggyback:
            squares, factor, control = exchange.own_norm(gradients)
            note = jnp.array([squares, factor, *control], jnp.float32)
            steps, new, note = stepped(factor, gradients.float32, note)
            stats, ok = exchange.decide_own(note[:2], Control(*note[2:]), state.stats)
            is_sound = ok & jnp.isfinite(stats.grad_norm)
        else:
            factor, _, stats, ok = exchange.clip_own(gradients, state.stats)
            steps, new = stepped(factor, exchange.for_residual(gradients.float32))
            is_sound = ok
        if differs := difference((steps, new), (updates, own)):
            raise ValueError(
                f"step must return a tree like the gradients, and the fields {names} as it got them: {differs}."
            )
        write = after(steps, is_sound)
        new = jax.tree.map(
            lambda x, before: jnp.where(write, x, before).astype(before.dtype), stored(new), old
        )
        if not exchange.skip_nonfinite:  # a step that nobody may take for a sound one
            steps = jax.tree.map(lambda u: jnp.where(jnp.isfinite(stats.grad_norm), u, jnp.nan), steps)
        steps = [jnp.where(ok, u, 0.0) for u in jax.tree.leaves(steps)]
        count = jnp.where(is_sound, optax.safe_increment(state.count), state.count)
        return gradients.updates(steps, params), kind(count=count, stats=stats, **new)

    return optax.GradientTransformationExtraArgs(init, update)
