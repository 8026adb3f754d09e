"""Differentiates a loss on every worker's shard of the batch, entering `shard_map` if necessary.

`points` are look-ahead values: for each trained array None, or where each worker takes its gradient. A `SplitLoss` runs the
loss on one worker's rows, and its `inputs` are the closed-over constants followed by the model's leaves.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import AbstractMesh, PartitionSpec

from _scape_common.adapters.look_ahead import with_points
from _scape_common.mesh.axis import mark_varying
from _scape_common.mesh.user_mesh import (
    constant_specs,
    find_mesh,
    is_bound,
    on_mesh,
    prepend_worker_axes,
    shard_map_workers,
    typed_spec,
)
from _scape_common.split.loss import split_loss
from _scape_common.split.stages import Split, SplitLoss
from scape_jax._grad.loss_call import Arrays, LossCall
from scape_jax._optax import diagnostics
from scape_jax._optax.per_worker_gradient import SOURCE
from scape_jax._optax.placement import check_replicated_over_workers


def differentiate_on_workers(
    call: LossCall, arrays: Arrays, points: list[Any] | None = None
) -> tuple[jax.Array, list[jax.Array], Any]:
    """Returns (loss, each worker's local gradients, other results). Outside `shard_map` the gradients have a worker axis.

    `points` has for each trained array None, or the workers' look-ahead values (W, *shape) at which they differentiate.
    """
    axes, points = call.loss.axes, points or [None] * len(arrays.trained)
    if is_bound(axes):  # The caller is inside shard_map or pmap already.
        model = [mark_varying(x, axes) for x in arrays.trained], (arrays.overwritten, arrays.shared)
        split = _split_loss(call, model, arrays.batch, {a: lax.axis_size(a) for a in axes}, mesh=None)
        loss, grads, results = _on_worker(
            split, split.inputs(model), _for_workers(points, count=1), arrays.batch
        )
        # An identity, which marks them in the trace.
        return loss, [checkpoint_name(g, SOURCE) for g in grads], split.unflatten(results)
    mesh = find_mesh(axes, arrays)
    if mesh is None:
        raise diagnostics.missing_mesh_error(axes[0] if len(axes) == 1 else axes)
    check_replicated_over_workers(call.unflatten_gradients(arrays.trained, arrays.overwritten), axes, mesh)
    model = arrays.trained, (arrays.overwritten, arrays.shared)
    split = _split_loss(call, model, arrays.batch, {a: mesh.shape[a] for a in axes}, mesh)
    on_all = functools.partial(_on_all_workers, split, mesh)
    # The name marks the gradients in the trace, from where the checks of the user's chain follow them.
    on_all.__name__ = SOURCE  # type: ignore[attr-defined]
    points = _for_workers(points, split.split.num_workers)
    loss, grads, results = jax.jit(on_all)(split.inputs(model), points, arrays.batch)
    return loss, grads, split.unflatten(results)


def _for_workers(points: list[Any], count: int) -> list[Any]:
    """Drops the points from a state of another number of workers. The optimizer's update explains that mistake."""
    return [x if x is not None and len(x) == count else None for x in points]


def _split_loss(
    call: LossCall, model: Any, batch: list[Any], workers: dict[str, int], mesh: AbstractMesh | None
) -> SplitLoss:
    """Traces the loss for the workers. `batch` is the global one if there is a `mesh`, and else one worker's."""
    split = Split(workers, call.loss.accumulate)
    rows = len(batch[0]) * (split.num_workers if mesh is None else 1)
    if not rows or rows % split.parts:
        raise ValueError(
            f"the batch must be divisible by workers * accumulate = {split.num_workers} * {split.accumulate} = "
            f"{split.parts}, got {rows} rows. Use a multiple of {split.parts}, or name the axis of the rows by "
            "batch_axis=."
        )
    return split_loss(
        call.differentiate,
        model,
        batch,
        split,
        mesh,
        weight=call.weight if hasattr(call.loss.fn, "batch_weight") else None,
        has_results=call.has_results,
        local_statistics=call.loss.local_statistics,
        is_outside=mesh is not None,
        is_per_worker=mesh is None,
    )


def _on_worker(
    split: SplitLoss, inputs: list[Any], points: list[Any], batch: list[Any]
) -> tuple[jax.Array, list[Any], list[Any]]:
    """Returns the workers' mean loss, this worker's gradients at its `points`, and the leaves of the other results."""
    local = split.at_point(inputs, with_points(split.trained(inputs), points))
    counts = split.sum_counts(local, batch)
    passes = split.differentiate(local, counts, batch)
    loss, results = split.finish(inputs, counts, passes.pending, passes.loss)
    return loss, passes.grads, results


def _on_all_workers(
    split: SplitLoss, mesh: AbstractMesh, inputs: list[Any], points: list[Any], batch: list[Any]
) -> Any:
    """Differentiates the loss under `shard_map`, giving each gradient a leading worker axis."""
    axes = split.split.axes

    def on_one(inputs: list[Any], points: list[Any], batch: list[Any]) -> Any:
        loss, grads, results = _on_worker(split, inputs, points, batch)
        # Results with an entry for each row of the batch are concatenated over the workers, and the others are replicated.
        replicated, rows = {}, {}
        for i, (x, row_axis) in enumerate(zip(results, split.row_axes, strict=True)):
            if row_axis is None:
                replicated[i] = x
            else:
                rows[i] = jnp.moveaxis(x, row_axis, 0)
        return (loss, replicated), ([g[None] for g in grads], rows)

    local_specs = jax.tree.map(lambda x: prepend_worker_axes(typed_spec(x), axes), (points, batch))
    in_specs = constant_specs(inputs, axes), *local_specs
    with on_mesh(mesh):
        mapped = shard_map_workers(on_one, axes, in_specs, (PartitionSpec(), PartitionSpec(axes)))
        (loss, replicated), (grads, rows) = mapped(inputs, points, batch)
    results = replicated | {i: jnp.moveaxis(x, 0, split.row_axes[i]) for i, x in rows.items()}  # type: ignore[arg-type]
    return loss, grads, [results[i] for i in range(len(results))]
