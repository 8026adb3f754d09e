"""Defines `make_method`, which builds a custom method from its state, its per-worker step and its byte count."""

from collections.abc import Callable
from typing import Any

import optax

from _scape_common.mesh.axis import AxisName
from _scape_common.typing import ParamMask, Params
from scape_jax._core.chain import Optimizer, make_optimizer
from scape_jax._core.checks import has_weight_decay
from scape_jax._core.exchange import Exchange
from scape_jax._core.local_rule import make_local_rule
from scape_jax._core.wire import (
    CONTROL_BYTES,
    LOCAL_NORM_BYTES,
    WireBytes,
    num_entries,
    ring_all_reduce_bytes,
    step_bytes,
)
from scape_jax._optax.auto_shard_map import auto_shard_map


def make_method(
    state: type,
    step: Callable[..., tuple[Any, ...]],
    sent_bytes: Callable[[Any, int], int | WireBytes],
    *,
    axis_name: AxisName,
    init: Callable[[Any], dict[str, Any]] | None = None,
    learning_rate: optax.ScalarOrSchedule | None = None,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
    piggyback: bool = False,
) -> Optimizer:
    """Builds an optax transformation from a custom gradient exchange, which works wherever the built-in methods do.

    That is in your own step, in `make_train_step`, under pmap, with FSDP, on shared devices and inside rounds. It adds one
    all-reduce of 16 bytes, by which all workers skip the same steps.

    Args:
      state: a NamedTuple with the fields `count` (steps taken) and `stats` (a `StepStats`), which are kept for you, and your
        own. Its attribute `per_worker` names those that differ between workers. They are stored with a leading axis of
        workers, and `resize_workers` keeps their mean. All other fields must stay the same on all workers.
      step: (this worker's gradients in float32, {name: field}, parameters or None, count) -> (a tree like the gradients,
        the new fields). It exchanges by the collectives of jax.lax over `axis_name`, and the tree must be the same on all
        workers. If a worker has several devices, it runs on each device's shard of the parameters.
      sent_bytes: (parameters or their ShapeDtypeStructs, number of workers) -> the bytes that one worker sends in `step`,
        or a `WireBytes` that also has the 16 bytes.
      axis_name: mesh axis (or axes) of the workers; None for one worker.
      init: parameters -> the first value of some fields, for one worker. The others begin as float32 zeros like the
        parameters.
      learning_rate: with a number or a schedule the result is an optimizer, which steps against the tree. With None the
        tree is a gradient, for the optimizer after it in a chain; in a skipped step it is zero.
      weight_decay, weight_decay_mask: as in `scape`; they need a learning rate.
      clip_norm: a limit for the mean gradient's norm. Each of W workers clips at sqrt(W) times that. None disables it.
      skip_nonfinite: skip the step if a gradient is not finite on any worker. With False all get a tree of NaN, and `step`
        gets zeros in place of such entries.
      skip_spike: as in `scape`.
      piggyback: the 16 bytes are sent in your own messages, which saves a round trip; `sent_bytes` counts them. `step` then
        gets them as a fifth argument, float32 (4,) with this worker's squared norm first, and returns their mean over the
        workers as a third result. Its gradients may then not be finite, and the fields of such a step are not kept.

    Raises:
      ValueError: `state` lacks a field, or a setting is outside its range.

    Example:
      The mean in bfloat16, with error feedback:

      >>> import typing, jax, jax.numpy as jnp, optax, scape_jax
      >>> class State(typing.NamedTuple):
      ...     count: jax.Array
      ...     residual: optax.Updates
      ...     stats: scape_jax.StepStats
      ...     per_worker = ("residual",)
      >>> def step(grads, fields, params, count):
      ...     unsent = optax.tree.add(grads, fields["residual"])
      ...     sent = optax.tree.cast(unsent, jnp.bfloat16)
      ...     return jax.lax.pmean(sent, "data"), {"residual": optax.tree.sub(unsent, sent)}
      >>> def sent_bytes(params, workers):
      ...     return 4 * (workers - 1) * sum(x.size for x in jax.tree.leaves(params)) // workers
      >>> tx = optax.chain(scape_jax.make_method(State, step, sent_bytes, axis_name="data"), optax.adamw(1e-3))
    """
    fields, per_worker = set(getattr(state, "_fields", ())), getattr(state, "per_worker", None)
    if not {"count", "stats"} <= fields or not isinstance(per_worker, tuple) or not set(per_worker) <= fields:
        raise ValueError(
            "state must be a NamedTuple with the fields count and stats, and with a tuple of the names of its per-worker "
            f"fields as its attribute per_worker, got {state!r} with the fields {sorted(fields)} and {per_worker=}."
        )
    if learning_rate is None and has_weight_decay(weight_decay):
        raise ValueError(
            f"weight_decay={weight_decay} needs a learning_rate. Give one, or apply the decay in a later transformation of "
            "the chain."
        )

    def wire(params: Params, *, num_workers: int, step: int | None = None) -> WireBytes:
        if isinstance(sent := sent_bytes(params, num_workers), WireBytes):
            return sent
        control_bytes = LOCAL_NORM_BYTES + CONTROL_BYTES
        dense = 0 if piggyback else ring_all_reduce_bytes(control_bytes, num_workers)
        return step_bytes(params, num_workers, num_entries(params), values_bytes=int(sent), dense_bytes=dense)

    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    tx = make_local_rule(state, step, exchange, init, piggyback)
    if learning_rate is not None:
        tx = make_optimizer(tx, learning_rate, weight_decay, weight_decay_mask)
    return auto_shard_map(tx, axis_name, learning_rate, wire=wire)
