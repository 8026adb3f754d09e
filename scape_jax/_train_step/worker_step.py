"""Implements one worker's step, which computes local gradients and passes them to the communicating optimizer."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.adapters.gradients import split_model_loss
from _scape_common.adapters.look_ahead import look_ahead_on_worker
from _scape_common.adapters.partition import EMPTY_REST, Changes
from _scape_common.arrays.finite import any_nonfinite
from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.replica import Parts
from _scape_common.split.stages import SplitLoss
from _scape_common.typing import Batch, Grads, OptState, Params, PyTree
from scape_jax._core.chain import Optimizer, apply_unless_skipped, step_was_taken
from scape_jax._core.density import Level
from scape_jax._core.exchange import step_stats
from scape_jax._core.overlap import Overlap
from scape_jax._core.step_args import StepArgs


def check_batch(batch: Batch, num_workers: int, accumulate: int) -> None:
    """Raises ValueError if the leading axes do not divide over workers and micro-batches, or differ."""
    divisor = num_workers * accumulate
    rows: dict[str, int] = {}
    for name, leaf in named_leaves(batch):
        if not np.ndim(leaf):
            raise ValueError(
                f"each leaf of a batch must be an array with a row for each example, got a single value in {name!r}. Use "
                "numpy.asarray on lists, and leave out what does not belong to the examples."
            )
        size = np.shape(leaf)[0]
        if size == 0 or size % divisor:
            raise ValueError(
                f"the batch must be divisible by workers * accumulate = {num_workers} * {accumulate} = {divisor}, got "
                f"{size} rows in {name!r}. Use a multiple of {divisor}."
            )
        rows[name] = size
    if len(set(rows.values())) > 1:
        raise ValueError(f"all leaves of a batch must have equally many rows, got {rows}. Cut or pad them.")


def loss_and_grads(
    loss_fn: Callable[[Any, Any], jax.Array],
    params: Params,
    batch: Batch,
    accumulate: int,
    axis_name: AxisName = None,
) -> tuple[jax.Array, Any]:
    """Computes the mean loss and gradient over micro-batches, without clipping.

    They are those of the whole batch, also for a mean over unmasked targets, however these are spread.

    Args:
      loss_fn: (params, batch) -> scalar, the mean over the batch it is given.
      params: a tree of arrays.
      batch: a tree of arrays whose leading axis `accumulate` divides.
      accumulate: micro-batches, one after the other; the memory of one is needed.
      axis_name: the workers' mesh axis or axes. The mean of the results over the workers, which an optimizer takes, is then
        that of all their rows. A count of targets is all-reduced before the gradients are computed.

    Returns:
      (loss, gradients), float32 where there is more than one micro-batch.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> loss_fn = lambda params, batch: jnp.mean(params * batch)
      >>> loss, grad = scape_jax.loss_and_grads(loss_fn, jnp.float32(2.0), jnp.arange(4.0), 2)
      >>> float(loss), float(grad)
      (3.0, 1.5)

      Three targets, one of them in the second micro-batch:

      >>> def masked(params, batch):
      ...     return jnp.sum(batch["mask"] * params * batch["x"]) / jnp.sum(batch["mask"])
      >>> batch = {"x": jnp.arange(4.0), "mask": jnp.array([1.0, 1.0, 1.0, 0.0])}
      >>> loss, grad = scape_jax.loss_and_grads(masked, jnp.float32(2.0), batch, 2)
      >>> float(loss), float(grad)
      (2.0, 1.0)
    """
    split = split_model_loss(loss_fn, params, EMPTY_REST, batch, axis_tuple(axis_name), accumulate=accumulate)
    return split((params, EMPTY_REST), batch)[:2]


def optimizer_step(
    tx: Optimizer,
    params: Params,
    opt_state: OptState,
    grads: Grads,
    loss: jax.Array,
    overlap: Overlap | None = None,
    *,
    level: Level,
    parts: Parts | None = None,
    accumulate: int = 1,
) -> tuple[Any, Any, dict[str, jax.Array]]:
    """Applies the optimizer to this worker's gradients, and returns (params, opt_state, metrics).

    Args:
      level: what is known of the density of this step.
      parts: the devices of this worker, if it spans several; all arrays are then shards.
      accumulate: number of micro-batches that the gradients come from.
    """
    extra = StepArgs(value=loss)
    if level is not None:
        extra["level"] = level
    if parts is not None:
        extra["parts"] = parts
    if overlap is not None:
        extra["overlap"] = overlap
    if accumulate > 1:
        extra["after"] = loss  # The published rule awaits its masks only after the last micro-batch.
    if tx.apply is not None:
        new_params, new_state = tx.apply(grads, opt_state, params, **extra)
    else:
        # Checked before the chain, whose parts before the exchange may hide that a gradient is not finite.
        extra["nonfinite"] = any_nonfinite(jax.tree.leaves(grads))
        updates, new_state = tx.update(grads, opt_state, params, **extra)
        new_params, new_state = apply_unless_skipped(params, updates, opt_state, new_state)
    return new_params, new_state, step_metrics(new_state)


def step_metrics(opt_state: OptState) -> dict[str, jax.Array]:
    return {name: value for name, value in step_stats(opt_state)._asdict().items() if value is not None}


def worker_step(
    split_loss: Callable[[Params, Any, Batch], SplitLoss],
    tx: Optimizer,
    update: Callable[..., tuple[Any, Any, dict[str, jax.Array]]],
    offloaded: PyTree,
    params: Params,
    opt_state: OptState,
    rest: PyTree,
    batch: Batch,
) -> tuple[Any, Any, Changes, dict[str, jax.Array]]:
    """Trains one worker on its shard of the batch, and returns (params, opt_state, state changes, metrics).

    Args:
      split_loss: a `split_model_loss` of the parameters, the rest and the batch.
      update: an `optimizer_step`.
      offloaded: a tree like opt_state, True for arrays that are in host memory.
      params, rest: the results of `partition_model`.
    """
    weights = params if tx.sharded is None else tx.sharded.weights(params, opt_state)
    point = look_ahead_on_worker(tx, _fetch_offloaded(opt_state, offloaded, ()), weights)
    loss, grads, (aux, changes) = split_loss(weights, rest, batch)((weights, rest), batch, point=point)
    params, new_state, metrics = update(params, _fetch_offloaded(opt_state, offloaded, grads), grads, loss)
    changes = changes_if(step_was_taken(opt_state, new_state), changes, rest)
    return params, new_state, changes, join_metrics(aux, metrics)


def changes_if(ok: jax.Array, changes: Changes, rest: PyTree) -> Changes:
    """Keeps the old model state unless `ok`, since statistics of a non-finite batch would corrupt it permanently."""
    old = [None if new is None else x for x, new in zip(jax.tree.leaves(rest), changes, strict=True)]
    return jax.tree.map(lambda new, old: jnp.where(ok, new, old), changes, old)


def join_metrics(aux: dict[str, jax.Array], metrics: dict[str, jax.Array]) -> dict[str, jax.Array]:
    if taken := sorted(aux.keys() & {*metrics, "wire_bytes"}):
        raise ValueError(
            f"the auxiliary value {taken[0]!r} has the name of one of the step's own metrics. Give it another name."
        )
    return aux | metrics


def _fetch_offloaded(opt_state: OptState, offloaded: PyTree, after: PyTree) -> Any:
    """Moves offloaded state to the device, behind a barrier that delays this until the arrays `after` are computed."""

    def fetch(x: jax.Array, on_host: bool) -> jax.Array:
        if not on_host:
            return x
        x, _ = lax.optimization_barrier((x, after))
        return jax.device_put(x, jax.memory.Space.Device)

    return jax.tree.map(fetch, opt_state, offloaded)
