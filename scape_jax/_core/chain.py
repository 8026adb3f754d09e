"""Chains an update rule with weight decay and a learning rate, and freezes the chain's state in skipped steps."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax

from _scape_common.arrays.finite import any_nonfinite
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import Grads, OptState, ParamMask, Params, PyTree
from scape_jax._core.adams import output_dtypes
from scape_jax._core.checks import check_rates, has_weight_decay
from scape_jax._core.exchange import communicating_states, extra_args_after_exchange, is_communicating_state
from scape_jax._core.leaf_mask import depend_on
from scape_jax._core.state_layout import check_local_state
from scape_jax._core.step_args import StepArgs
from scape_jax._core.wire import WireBytes


class MasterWeightFns(NamedTuple):
    """Holds the functions for sharded master weights, of which every worker has a replicated working copy."""

    copy: Callable[[Any], Any]  # parameters -> the working copy
    weights: Callable[[Any, Any], Any]  # (working copy, local state) -> the parameters for the loss
    gather: Callable[[Any, Any], Any]  # (working copy, local state) -> the master weights


class Optimizer(optax.GradientTransformationExtraArgs):
    """Extends an optax transformation with metadata about its exchange, which wrapping it with optax discards.

    Inside your own `jax.shard_map` it takes each worker's local gradients, such as those of `loss_and_grads`, and
    `state_specs` shards its state. `apply` saves the 12 bytes of memory traffic per parameter with which `update` writes
    and reads an update. With `onebit` or SCAPE, also pass `level=tx.final_level` after the density warm-up. Otherwise
    the step chooses the density at run time, for which it copies buffers and the host waits for the GPU.

    Attributes:
      apply: (grads, state, params, **extra) -> (new params, new state), update and apply_updates in one; or None.
      wire: (params, num_workers, step) -> WireBytes, by keyword; the closed form for these settings, or None.
      final_level: index of the density level that stays in force after `final_count` steps.
      final_count: steps of the density warm-up.
      loops: whether the warm-up is a loop, so that a program for `final_level` gains nothing on CPUs.
      learning_rate: as it was given; None for a bare rule.
      pending_steps: (zeros like the parameters, state) -> the answer to a `Probe`; None if it holds no entries back.
      sharded: functions that `make_train_step` needs if the step takes a working copy of the parameters; else None.
      exchanges_over: the axis over which it is known to keep the replicas equal, so that no step need check that.
      preprocesses: whether it only changes local gradients, which a later optimizer exchanges.
      is_injected: whether it makes an optimizer anew in each update, as optax.inject_hyperparams does.
    """

    apply: Callable[..., Any] | None = None
    wire: Callable[..., WireBytes] | None = None
    final_level: int = 0
    final_count: int = 0
    loops: bool = False
    learning_rate: Any = None
    pending_steps: Callable[[Grads, OptState], Grads] | None = None
    sharded: MasterWeightFns | None = None
    exchanges_over: AxisName = None
    preprocesses: bool = False
    is_injected: bool = False

    @classmethod
    def of(cls, tx: optax.GradientTransformation) -> Optimizer:
        """Returns `tx` if it is an `Optimizer`, and else one without metadata."""
        return tx if isinstance(tx, cls) else cls(*optax.with_extra_args_support(tx))

    def with_fields(self, *, init: Any = None, update: Any = None, **attributes: Any) -> Optimizer:
        """Returns a copy in which these functions and attributes are replaced."""
        copy = Optimizer(init or self.init, update or self.update)
        for name, value in {**vars(self), **attributes}.items():
            setattr(copy, name, value)
        return copy


def upcast_float16(rule: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """Wraps `rule` to use float32 for float16 parameters, in which the square of a small gradient underflows."""

    def upcast(tree: PyTree) -> Any:
        return jax.tree.map(lambda x: x.astype(jnp.float32) if jnp.result_type(x) == jnp.float16 else x, tree)

    def update(updates, state, params=None, **extra_args):
        leaves, treedef = jax.tree.flatten(updates)
        dtypes = output_dtypes(leaves, treedef, params)
        new_updates, state = rule.update(upcast(updates), state, upcast(params), **extra_args)
        cast = [u.astype(dtype) for u, dtype in zip(jax.tree.leaves(new_updates), dtypes, strict=True)]
        return treedef.unflatten(cast), state

    return optax.GradientTransformationExtraArgs(lambda params: rule.init(upcast(params)), update)


def freeze_on_skip(tx: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """Wraps a chain so that its schedules, moments and weight decay do not advance when its exchange skips a step.

    The update is then -0.0, the one number that leaves every parameter bit-equal when added.
    """

    def update(updates, state, params=None, **extra_args):
        state = check_local_state(state, tx.init, updates, extra_args.get("parts"))
        new_updates, new_state = tx.update(updates, state, params, **extra_args)
        ok = step_was_taken(state, new_state)
        new_updates = jax.tree.map(lambda u: jnp.where(ok, u, jnp.full_like(u, -0.0)), new_updates)
        return new_updates, select_state(ok, new_state, state)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def apply_unless_skipped(
    params: Params, updates: Grads, old_state: OptState, new_state: OptState
) -> tuple[Any, Any]:
    """Applies the updates and returns (params, state), which are bitwise unchanged if the step was skipped."""
    ok = step_was_taken(old_state, new_state)
    # Adding 0.0 would turn a frozen parameter's -0.0 into 0.0.
    moved = optax.apply_updates(params, jax.tree.map(lambda u: jnp.where(u == 0, -0.0, u), updates))
    # Integers are not trained, and large ones would not survive a round trip through float32.
    moved = jax.tree.map(lambda new, p: new if jnp.issubdtype(p.dtype, jnp.inexact) else p, moved, params)
    new_params = jax.tree.map(functools.partial(jnp.where, ok), moved, params)
    return new_params, select_state(depend_on(new_params, ok), new_state, old_state)


def step_was_taken(old_state: OptState, new_state: OptState) -> jax.Array:
    """Returns a bool scalar that is true unless an exchange in the optax state skipped the step."""
    pairs = zip(communicating_states(old_state), communicating_states(new_state), strict=True)
    return jnp.all(jnp.stack([new.stats.skipped == old.stats.skipped for old, new in pairs]))


def select_state(ok: jax.Array, new_state: OptState, old_state: OptState) -> Any:
    """Selects `new_state` if `ok` and else `old_state`, except for communicating states, which handle skips themselves."""
    return jax.tree.map(
        lambda new, old: new if is_communicating_state(new) else jnp.where(ok, new, old),
        new_state,
        old_state,
        is_leaf=is_communicating_state,
    )


def chain_with_metadata(front: Optimizer, tx: Optimizer) -> Optimizer:
    """Chains `front` and `tx` inside a worker like `optax.chain`, but keeps the metadata and fused `apply` of `tx`.

    If `front` has an exchange, `tx` must have none.
    """
    front_exchanges = not front.preprocesses

    def call(
        method: Any, grads: Grads, state: OptState, params: Params = None, **extra: Unpack[StepArgs]
    ) -> tuple[Any, Any]:
        old_front_state, old_tx_state = state
        grads, front_state = front.update(grads, old_front_state, params, **extra)
        extra = extra_args_after_exchange(extra, front_state) if front_exchanges else extra
        results, tx_state = method(grads, old_tx_state, params, **extra)
        # A step that `tx` skips must leave the state of `front` as it was.
        front_state = select_state(step_was_taken(old_tx_state, tx_state), front_state, old_front_state)
        return results, (front_state, tx_state)

    return tx.with_fields(
        init=optax.chain(front, tx).init,
        update=functools.partial(call, tx.update),
        apply=tx.apply and functools.partial(call, tx.apply),
        wire=front.wire if front_exchanges else tx.wire,
    )


def per_leaf_weight_decay(
    weight_decay: optax.ScalarOrSchedule, weight_decay_mask: ParamMask, params: Params
) -> list[Any] | None:
    """Returns each leaf's weight decay coefficient, or None if there is no decay at all."""
    if not has_weight_decay(weight_decay):
        return None
    if params is None:
        raise ValueError("weight decay needs the parameters: call update(grads, state, params).")
    return [weight_decay if decays else 0.0 for decays in decaying_leaves(weight_decay_mask, params)]


def decaying_leaves(weight_decay_mask: ParamMask, params: Params) -> list[bool]:
    """Returns for each leaf whether the mask of the weight decay includes it."""
    chosen = weight_decay_mask(params) if callable(weight_decay_mask) else weight_decay_mask
    return [bool(x) for x in jax.tree.leaves(jax.tree.broadcast(True if chosen is None else chosen, params))]


def make_optimizer(
    rule: optax.GradientTransformation,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: optax.ScalarOrSchedule,
    weight_decay_mask: ParamMask,
    *,
    norm_finds_nonfinite: bool = False,
) -> Optimizer:
    """Builds the optimizer theta <- theta - eta (rule + lam theta), whose state is frozen when `rule` skips a step.

    norm_finds_nonfinite: `rule` skips a step by the norm of the mean of all entries, which spares `apply` a pass over them.

    Raises:
      ValueError: learning_rate or weight_decay is not a finite number >= 0.
    """
    check_rates(learning_rate, weight_decay)
    parts = [rule]
    if has_weight_decay(weight_decay):
        parts.append(optax.add_decayed_weights(weight_decay, weight_decay_mask))
    parts.append(optax.scale_by_learning_rate(learning_rate))
    optimizer = Optimizer(*freeze_on_skip(optax.chain(*parts)))

    def apply(grads: Grads, state: OptState, params: Params, **extra: Any) -> tuple[Any, Any]:
        nonfinite = any_nonfinite([] if norm_finds_nonfinite else jax.tree.leaves(grads))
        updates, new_state = optimizer.update(grads, state, params, **{"nonfinite": nonfinite} | extra)
        return apply_unless_skipped(params, updates, state, new_state)

    return optimizer.with_fields(apply=apply)
