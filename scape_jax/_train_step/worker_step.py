"""Implements one worker's step, which computes local gradients and passes them to the communicating optimizer."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from _scape_common.adapters.gradients import LossAndGrads, accumulate_gradients
from _scape_common.adapters.masked_mean_guard import guard_masked_means
from _scape_common.adapters.model_state import per_worker_keys, synchronize_state
from _scape_common.adapters.partition import EMPTY_REST, Changes, Rest
from _scape_common.arrays.finite import any_nonfinite
from _scape_common.mesh.replica import Parts
from _scape_common.typing import Batch, Grads, OptState, Params, PyTree
from scape_jax._core import collectives
from scape_jax._core.chain import apply_unless_skipped, step_was_taken
from scape_jax._core.density import Level
from scape_jax._core.exchange import step_stats
from scape_jax._core.layout import path_name
from scape_jax._core.overlap import Overlap
from scape_jax._core.varying import AxisName, axis_tuple
from scape_jax._grad.masked_mean import make_weighting, mean_batch_weight


def check_batch(batch: Batch, num_workers: int, accumulate: int) -> None:
    """Raises ValueError if the leading axes do not divide over workers and micro-batches, or differ."""
    divisor = num_workers * accumulate
    rows: dict[str, int] = {}
    for path, leaf in jax.tree_util.tree_flatten_with_path(batch)[0]:
        name = path_name(path)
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

    Micro-batches count equally unless `loss_fn` has an attribute `batch_weight`: a function batch -> float32 () or None,
    which returns the sum of the weights that the loss is divided by. The mean is then over all targets, however they are
    split, and a micro-batch of weight 0 adds nothing.

    Args:
      loss_fn: (params, batch) -> scalar, the mean over the batch it is given.
      params: a tree of arrays.
      batch: a tree of arrays whose leading axis `accumulate` divides.
      accumulate: micro-batches, one after the other; the memory of one is needed.
      axis_name: the workers' mesh axis or axes. Loss and gradients are then multiplied by the weight of this worker's batch
        over the mean one, so that the mean over the workers, which an optimizer takes, is that over all targets.
        Communicates 4 bytes, before the gradients are computed, and nothing where batches have no weight.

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
      >>> masked.batch_weight = lambda batch: jnp.sum(batch["mask"])
      >>> batch = {"x": jnp.arange(4.0), "mask": jnp.array([1.0, 1.0, 1.0, 0.0])}
      >>> loss, grad = scape_jax.loss_and_grads(masked, jnp.float32(2.0), batch, 2)
      >>> float(loss), float(grad)
      (2.0, 1.0)
    """
    weight_fn = getattr(loss_fn, "batch_weight", None)
    share = make_weighting(weight_fn, mean_batch_weight(weight_fn, batch, axis_name))
    rest = _guard_masked_means(EMPTY_REST, loss_fn, axis_name, accumulate)
    result = accumulate_gradients(loss_fn, params, rest, batch, accumulate=accumulate, share=share)
    return result.loss, result.grads


def _guard_masked_means(rest: Rest, loss_fn: Any, axis_name: AxisName, accumulate: int) -> Any:
    return guard_masked_means(rest, loss_fn, collectives.axis_size(axis_name) * accumulate)


def local_gradients(
    loss_fn: Any,
    params: Params,
    rest: Rest,
    batch: Batch,
    mean_weight: Any,
    axis_name: AxisName,
    **options: Any,
) -> LossAndGrads:
    """Runs `accumulate_gradients` with this worker's keys, weighting its batch relative to `mean_batch_weight`."""
    rest = per_worker_keys(rest, lax.axis_index(axis_tuple(axis_name)))
    rest = _guard_masked_means(rest, loss_fn, axis_name, options["accumulate"])
    share = make_weighting(getattr(loss_fn, "batch_weight", None), mean_weight)
    return accumulate_gradients(loss_fn, params, rest, batch, share=share, **options)


def optimizer_step(
    tx: optax.GradientTransformation,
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
    options = {"value": loss, "level": level, "parts": parts, "overlap": overlap}
    options["after"] = loss if accumulate > 1 else None
    extra: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    if getattr(tx, "apply", None) is not None:
        new_params, new_state = tx.apply(grads, opt_state, params, **extra)
    else:
        # Checked before the chain, whose parts before the exchange may hide that a gradient is not finite.
        extra |= {"nonfinite": any_nonfinite(jax.tree.leaves(grads))}
        update = optax.with_extra_args_support(tx).update
        updates, new_state = update(grads, opt_state, params, **extra)
        new_params, new_state = apply_unless_skipped(params, updates, opt_state, new_state)
    return new_params, new_state, step_metrics(new_state)


def step_metrics(opt_state: OptState) -> dict[str, jax.Array]:
    return {name: value for name, value in step_stats(opt_state)._asdict().items() if value is not None}


def worker_step(
    loss_fn: Callable[[Any, Any], Any],
    tx: optax.GradientTransformation,
    update: Callable[..., tuple[Any, Any, dict[str, jax.Array]]],
    axis_name: AxisName,
    offloaded: PyTree,
    params: Params,
    opt_state: OptState,
    rest: PyTree,
    batch: Batch,
    *,
    accumulate: int,
    has_aux: bool,
    frozen: Sequence[bool],
) -> tuple[Any, Any, Changes, dict[str, jax.Array]]:
    """Trains one worker on its shard of the batch, and returns (params, opt_state, state changes, metrics).

    Args:
      update: an `optimizer_step`.
      offloaded: a tree like opt_state, True for arrays that are in host memory.
      params, rest: the results of `partition_model`.
      frozen: for each parameter whether `tx` makes no use of its gradient.
    """
    sharded = getattr(tx, "sharded", None)
    weights = params if sharded is None else sharded.weights(params, opt_state)
    mean_weight = mean_batch_weight(getattr(loss_fn, "batch_weight", None), batch, axis_name)
    result = local_gradients(
        loss_fn,
        weights,
        rest,
        batch,
        mean_weight,
        axis_name,
        accumulate=accumulate,
        has_aux=has_aux,
        frozen=frozen,
    )
    params, new_state, metrics = update(
        params, _fetch_offloaded(opt_state, offloaded, result.grads), result.grads, result.loss
    )
    aux, changes = synchronize_state((result.aux, result.changes), axis_tuple(axis_name))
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


def _fetch_offloaded(opt_state: OptState, offloaded: PyTree, grads: Grads) -> Any:
    """Moves offloaded state to the device, behind a barrier that delays this until the gradients are computed."""

    def fetch(x: jax.Array, on_host: bool) -> jax.Array:
        if not on_host:
            return x
        x, _ = lax.optimization_barrier((x, grads))
        return jax.device_put(x, jax.memory.Space.Device)

    return jax.tree.map(fetch, opt_state, offloaded)
