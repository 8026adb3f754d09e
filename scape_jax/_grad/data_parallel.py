"""Differentiates a loss on every worker's shard of the batch, entering `shard_map` if necessary."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from _scape_common.adapters.gradients import LossAndGrads
from _scape_common.adapters.model_state import synchronize_state
from _scape_common.adapters.partition import Changes
from _scape_common.mesh.retrace import constant_specs, map_with_retrace
from _scape_common.mesh.user_mesh import (
    find_mesh,
    is_bound,
    on_mesh,
    prepend_worker_axes,
    shard_map_workers,
    typed_spec,
)
from _scape_common.typing import Shaped
from scape_jax._core.varying import mark_varying
from scape_jax._grad.local_loss import LocalLoss
from scape_jax._grad.loss_call import Arrays, LossCall
from scape_jax._grad.masked_mean import mean_batch_weight
from scape_jax._optax import diagnostics
from scape_jax._optax.per_worker_gradient import SOURCE
from scape_jax._optax.placement import check_replicated_over_workers


def differentiate_on_workers(
    call: LossCall, arrays: Arrays
) -> tuple[jax.Array, Any, Changes, list[jax.Array]]:
    """Returns (loss, aux, state changes, local gradients). Outside `shard_map`, the gradients have a worker axis."""
    axes = call.loss.axes
    if is_bound(axes):
        worker = _make_local_loss(call, lax.axis_size(axes), len(arrays.batch[0]) * lax.axis_size(axes))
        arrays = arrays._replace(trained=[mark_varying(x, axes) for x in arrays.trained])
        (loss, replicated, changes), (grads, rows) = _evaluate_and_reduce(worker, worker.evaluate, arrays)
        grads = [checkpoint_name(g, SOURCE) for g in grads]  # an identity, which marks them in the trace
    else:
        mesh = find_mesh(axes, arrays)
        if mesh is None:
            raise diagnostics.missing_mesh_error(axes[0] if len(axes) == 1 else axes)
        worker = _make_local_loss(call, math.prod(mesh.shape[a] for a in axes), len(arrays.batch[0]))
        check_replicated_over_workers(call.unflatten_gradients(arrays.trained), axes, mesh)
        on_all = functools.partial(_evaluate_in_shard_map, worker, mesh)
        on_all.__name__ = SOURCE  # type: ignore[attr-defined]
        (loss, replicated, changes), (grads, rows) = jax.jit(on_all)(arrays)
    found = replicated | {i: jnp.moveaxis(x, 0, int(worker.kinds[i])) for i, x in rows.items()}
    trace, remaining = worker.trace, (found[i] for i in range(len(found)))
    aux = [
        trace.aux_static[i] if i in trace.aux_static else next(remaining)
        for i in range(trace.aux_tree.num_leaves)
    ]
    return loss, trace.aux_tree.unflatten(aux), changes, grads


def _make_local_loss(call: LossCall, num_workers: int, rows: int) -> LocalLoss:
    worker = LocalLoss(call, num_workers)
    if not rows or rows % worker.parts:
        raise ValueError(
            f"the batch must be divisible by workers * accumulate = {num_workers} * {call.loss.accumulate} = "
            f"{worker.parts}, got {rows} rows. Use a multiple of {worker.parts}, or name the axis of the rows by "
            "batch_axis=."
        )
    return worker


def _evaluate_and_reduce(worker: LocalLoss, evaluate: Callable[..., LossAndGrads], arrays: Arrays) -> Any:
    """Differentiates one worker's loss, and returns ((loss, aux, changes) reduced, (gradients, per-row aux) local)."""
    axes = worker.call.loss.axes
    found = evaluate(arrays, lax.axis_index(axes), mean_batch_weight(worker.call.weight, arrays.batch, axes))
    means, others = iter(found.aux["means"]), iter(found.unweighted)
    replicated, sums, extremes, rows = {}, {}, {}, {}
    for i, kind in enumerate(worker.kinds):
        x = next(means if worker.is_averaged(i) else others)
        if isinstance(kind, int):
            x = jnp.moveaxis(x, kind + 1, 1)
            rows[i] = x.reshape(-1, *x.shape[2:])
        elif kind == "sum":
            sums[i] = x.sum(axis=0, dtype=x.dtype)
        elif kind in ("max", "min"):
            extremes[i] = lax.pmax(x.max(0), axes) if kind == "max" else lax.pmin(x.min(0), axes)
        else:
            replicated[i] = x if worker.is_averaged(i) else x[0]
    sums = lax.psum(sums, axes)
    loss, replicated, changes = synchronize_state((found.loss, replicated, found.changes), axes)
    # Batch statistics from a non-finite batch would corrupt the model permanently.
    ok, pairs = jnp.isfinite(loss), zip(arrays.state, changes, strict=True)
    changes = [None if new is None else jnp.where(ok, _reshard_like(new, old), old) for old, new in pairs]
    return (loss, replicated | sums | extremes, changes), (found.grads, rows)


def _evaluate_in_shard_map(worker: LocalLoss, mesh: AbstractMesh, arrays: Arrays) -> Any:
    """Differentiates the loss on all workers under `shard_map`, giving each gradient a leading worker axis."""
    axes, count = worker.call.loss.axes, len(arrays.batch[0])
    specs = jax.tree.map(typed_spec, arrays)
    specs = specs._replace(batch=[prepend_worker_axes(spec, axes) for spec in specs.batch])

    def run_on_workers(evaluate: Callable[..., LossAndGrads], consts: list[Any]) -> Any:
        def on_one(consts: list[Any], arrays: Arrays) -> Any:
            replicated, (grads, rows) = _evaluate_and_reduce(
                worker, functools.partial(evaluate, consts), arrays
            )
            return replicated, ([g[None] for g in grads], rows)

        in_specs, out_specs = (constant_specs(consts, axes), specs), (PartitionSpec(), PartitionSpec(axes))
        return shard_map_workers(on_one, axes, in_specs, out_specs)(consts, arrays)

    def abstract_arguments() -> Any:
        """Returns the shapes of one worker's arguments, with the shardings that they have in the user's step."""

        def to_struct(x: Shaped, rows: tuple[int, ...] = ()) -> jax.ShapeDtypeStruct:
            shape, sharding = (*rows, *x.shape[len(rows) :]), NamedSharding(mesh, typed_spec(x))
            return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)

        weight = None if worker.call.weight(arrays.batch) is None else jnp.float32(0)
        replicated, *rest = jax.tree.map(to_struct, (arrays, jnp.int32(0), weight))
        local_rows = count * worker.call.loss.accumulate // worker.parts
        return replicated._replace(batch=[to_struct(x, (local_rows,)) for x in arrays.batch]), *rest

    with on_mesh(mesh):
        try:
            return map_with_retrace(run_on_workers, worker.evaluate, axes, abstract_arguments)
        except (TypeError, ValueError) as error:
            error.add_note(
                f"scape_jax.value_and_grad calls the loss function with {count // worker.parts} of the {count} rows of its "
                f"arguments {worker.call.batch_places}. It must not close over a part of the batch, batch_argnums= must "
                "name the batch if other arguments hold arrays too, and batch_axis= the axis of its rows if that is not the "
                "first."
            )
            raise


def _reshard_like(new: jax.Array, old: jax.Array) -> jax.Array:
    """Reshards `new` like `old`, since along Explicit axes the statistics of sharded activations come out sharded."""
    return new if typed_spec(new) == typed_spec(old) else jax.reshard(new, typed_spec(old))
