"""Makes an optimizer from a bare rule: decoupled weight decay, learning rate, and a chain that stands still on a skip."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from pallas_kernels.workers._arrays.finite import any_nonfinite
from scape_jax._core.adams import output_dtypes
from scape_jax._core.checks import check_rates, decays
from scape_jax._core.exchange import after_exchange, communicates, communicating_states
from scape_jax._core.kept import after
from scape_jax._core.own_state import check_own_part
from scape_jax._core.wire import wire_bytes


class Sharded(NamedTuple):
    """Functions for parameters of which every worker has a working copy, and owners the exact values."""

    copy: Callable[[Any], Any]  # parameters -> the working copy
    weights: Callable[[Any, Any], Any]  # (working copy, local state) -> the parameters for the loss
    gather: Callable[[Any, Any], Any]  # (working copy, local state) -> the exact parameters


class Optimizer(optax.GradientTransformationExtraArgs):
    """An optax transformation that also knows its exchange. Wrapped by optax it becomes an ordinary one without that.

    Attributes:
      apply: (grads, state, params, **extra) -> (new params, new state), update and apply_updates in one; or None.
      wire: (params, num_workers, step) -> WireBytes, by keyword; the closed form for these settings.
      final_level: index of the density level that holds for good after `final_count` steps.
      final_count: see final_level.
      mask_every: steps for which one mask is used.
      learning_rate: as it was given; None for a bare rule.
      sharded: functions that `make_train_step` needs if the step takes a working copy of the parameters; else None.
      in_front: whether it only changes each worker's own gradients, for an optimizer behind it to exchange.
      is_injected: whether it makes an optimizer anew in each update, as optax.inject_hyperparams does.
    """

    apply: Callable[..., Any] | None = None
    wire: Callable[..., Any]
    final_level: int = 0
    final_count: int = 0
    mask_every: int = 1
    learning_rate: Any = None
    sharded: Sharded | None = None
    in_front: bool = False
    is_injected: bool = False


def widening_float16(rule: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """`rule` with float32 state and arithmetic for float16 parameters: the square of a small gradient is 0 in float16."""

    def widened(tree: Any) -> Any:
        return jax.tree.map(lambda x: x.astype(jnp.float32) if jnp.result_type(x) == jnp.float16 else x, tree)

    def update(updates, state, params=None, **extra_args):
        leaves, treedef = jax.tree.flatten(updates)
        dtypes = output_dtypes(leaves, treedef, params)
        new, state = rule.update(widened(updates), state, widened(params), **extra_args)
        cast = [u.astype(t) for u, t in zip(jax.tree.leaves(new), dtypes, strict=True)]
        return treedef.unflatten(cast), state

    return optax.GradientTransformationExtraArgs(lambda params: rule.init(widened(params)), update)


def hold_on_skip(tx: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """A chain whose schedules, moments and weight decay stand still if the exchange inside it skips the step.

    The update is then -0.0, the one number that leaves every parameter bit-equal when added.
    """

    def update(updates, state, params=None, **extra_args):
        check_own_part(state, tx.init, updates, extra_args.get("parts"))
        new_updates, new_state = tx.update(updates, state, params, **extra_args)
        ok = step_was_taken(state, new_state)
        new_updates = jax.tree.map(lambda u: jnp.where(ok, u, jnp.full_like(u, -0.0)), new_updates)
        return new_updates, keep_if(ok, new_state, state)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def applied(params: Any, updates: Any, old_state: Any, new_state: Any) -> tuple[Any, Any]:
    """(parameters, state) after an update, or bit for bit those from before if its exchange skipped the step."""
    ok = step_was_taken(old_state, new_state)
    # An update of 0 is none: added to it, the -0.0 of a frozen parameter would become 0.0.
    moved = optax.apply_updates(params, jax.tree.map(lambda u: jnp.where(u == 0, -0.0, u), updates))
    # Whole numbers are not trained, and large ones would not survive the way through float32.
    moved = jax.tree.map(lambda new, p: new if jnp.issubdtype(p.dtype, jnp.inexact) else p, moved, params)
    new_params = jax.tree.map(functools.partial(jnp.where, ok), moved, params)
    return new_params, keep_if(after(new_params, ok), new_state, old_state)


def step_was_taken(old_state: Any, new_state: Any) -> jax.Array:
    """bool (): no exchange in this optax state skipped the step."""
    pairs = zip(communicating_states(old_state), communicating_states(new_state), strict=True)
    return jnp.all(jnp.stack([new.stats.skipped == old.stats.skipped for old, new in pairs]))


def keep_if(ok: jax.Array, new_state: Any, old_state: Any) -> Any:
    """`new_state` if ok, else `old_state`; states that exchange gradients already did this themselves."""
    return jax.tree.map(
        lambda new, old: new if communicates(new) else jnp.where(ok, new, old),
        new_state,
        old_state,
        is_leaf=communicates,
    )


def behind(front: optax.GradientTransformationExtraArgs, tx: Optimizer) -> Optimizer:
    """`optax.chain(front, tx)` inside a worker, which keeps all that `tx` knows of its exchange, and its `apply`.

    If `front` has an exchange, `tx` must have none.
    """
    exchanges = hasattr(front, "wire")

    def call(method: Any, grads: Any, state: Any, params: Any = None, **extra: Any) -> tuple[Any, Any]:
        own = {name: extra[name] for name in ("value", "nonfinite") if exchanges and name in extra}
        grads, first = front.update(grads, state[0], params, parts=extra.get("parts"), **own)
        extra = after_exchange(extra, first) if exchanges else extra
        results, second = method(grads, state[1], params, **extra)
        return results, (keep_if(step_was_taken(state[1], second), first, state[0]), second)

    made = Optimizer(optax.chain(front, tx).init, functools.partial(call, tx.update))
    made.__dict__.update(vars(tx), apply=tx.apply and functools.partial(call, tx.apply))
    if exchanges:
        made.wire = front.wire  # type: ignore[attr-defined]
    if (sharded := tx.sharded) is not None:
        made.sharded = sharded._replace(
            weights=lambda params, state: sharded.weights(params, state[1]),
            gather=lambda params, state: sharded.gather(params, state[1]),
        )
    return made


def decay_of_leaves(weight_decay: Any, weight_decay_mask: Any, params: Any) -> list[Any] | None:
    """lam of each leaf; None if there is no decay at all."""
    if not decays(weight_decay):
        return None
    if params is None:
        raise ValueError("weight decay needs the parameters: call update(grads, state, params).")
    chosen = weight_decay_mask(params) if callable(weight_decay_mask) else weight_decay_mask
    chosen = jax.tree.broadcast(True if chosen is None else chosen, params)
    return [weight_decay if c else 0.0 for c in jax.tree.leaves(chosen)]


def make_optimizer(
    rule: optax.GradientTransformation,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: Any,
    weight_decay_mask: Any,
    *,
    norm_finds_nonfinite: bool = False,
    **wire: Any,
) -> Optimizer:
    """theta <- theta - eta (rule + lam theta), in which every part stands still if the exchange inside `rule` skips.

    norm_finds_nonfinite: `rule` skips a step by the norm of the mean of all entries, which spares `apply` a pass over them.
    wire: the method and its options, as `wire_bytes` takes them.

    Raises:
      ValueError: learning_rate or weight_decay is not a finite number >= 0.
    """
    check_rates(learning_rate, weight_decay)
    parts = [rule]
    if decays(weight_decay):
        parts.append(optax.add_decayed_weights(weight_decay, weight_decay_mask))
    parts.append(optax.scale_by_learning_rate(learning_rate))
    optimizer = Optimizer(*hold_on_skip(optax.chain(*parts)))

    def apply(grads: Any, state: Any, params: Any, **extra: Any) -> tuple[Any, Any]:
        nonfinite = any_nonfinite([] if norm_finds_nonfinite else jax.tree.leaves(grads))
        updates, new_state = optimizer.update(grads, state, params, **{"nonfinite": nonfinite} | extra)
        return applied(params, updates, state, new_state)

    optimizer.apply = apply
    optimizer.wire = functools.partial(wire_bytes, **wire)
    return optimizer
