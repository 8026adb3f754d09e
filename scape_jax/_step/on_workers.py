"""A call of a loss function on all workers: from inside one of them, or from a user's step, by entering shard_map."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from pallas_kernels.workers._mesh.retraced import constant_specs, in_workers
from pallas_kernels.workers._mesh.user_mesh import (
    by_workers,
    is_bound,
    mesh_with,
    on_mesh,
    over_workers,
    typed_spec,
)
from pallas_kernels.workers._models.gradients import Evaluated
from pallas_kernels.workers._models.model import Changes
from pallas_kernels.workers._models.state import agreed
from scape_jax._core.worker_types import own_on_workers
from scape_jax._entry import slips
from scape_jax._entry.own_gradient import SOURCE
from scape_jax._entry.placement import check_whole_in_workers
from scape_jax._step.call import Arrays, Call
from scape_jax._step.traced import Worker
from scape_jax._step.worker_step import mean_weight


def on_workers(call: Call, arrays: Arrays) -> tuple[jax.Array, Any, Changes, list[jax.Array]]:
    """(loss, auxiliary values, changes of the state, gradients); outside a worker the latter have an axis of workers."""
    axes = call.loss.axes
    if is_bound(axes):
        worker = _worker(call, lax.axis_size(axes), len(arrays.batch[0]) * lax.axis_size(axes))
        arrays = arrays._replace(trained=[own_on_workers(x, axes) for x in arrays.trained])
        (loss, whole, changes), (grads, rows) = _on_one(worker, worker.evaluate, arrays)
    else:
        mesh = mesh_with(axes, arrays)
        if mesh is None:
            raise slips.no_mesh(axes[0] if len(axes) == 1 else axes)
        worker = _worker(call, math.prod(mesh.shape[a] for a in axes), len(arrays.batch[0]))
        check_whole_in_workers(call.like_model(arrays.trained), axes, mesh)
        on_all = functools.partial(_on_all, worker, mesh)
        on_all.__name__ = SOURCE  # type: ignore[attr-defined]
        (loss, whole, changes), (grads, rows) = jax.jit(on_all)(arrays)
    found = whole | {i: jnp.moveaxis(x, 0, int(worker.kinds[i])) for i, x in rows.items()}
    trace, waiting = worker.trace, (found[i] for i in range(len(found)))
    aux = [
        trace.aux_static[i] if i in trace.aux_static else next(waiting)
        for i in range(trace.aux_tree.num_leaves)
    ]
    return loss, trace.aux_tree.unflatten(aux), changes, grads


def _worker(call: Call, num_workers: int, rows: int) -> Worker:
    worker = Worker(call, num_workers)
    if not rows or rows % worker.parts:
        raise ValueError(
            f"the batch must be divisible by workers * accumulate = {num_workers} * {call.loss.accumulate} = "
            f"{worker.parts}, got {rows} rows. Use a multiple of {worker.parts}, or name the axis of the rows by "
            "batch_axis=."
        )
    return worker


def _on_one(worker: Worker, evaluate: Callable[..., Evaluated], arrays: Arrays) -> Any:
    """((loss, auxiliary arrays, changes), which are the same on all workers, (gradients, auxiliary arrays with rows))."""
    axes = worker.call.loss.axes
    found = evaluate(arrays, lax.axis_index(axes), mean_weight(worker.call.weight, arrays.batch, axes))
    means, others = iter(found.aux["means"]), iter(found.unweighted)
    same, sums, extremes, rows = {}, {}, {}, {}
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
            same[i] = x if worker.is_averaged(i) else x[0]
    sums = lax.psum(sums, axes)
    loss, same, changes = agreed((found.loss, same, found.changes), axes)
    # Statistics of a batch that is not finite would stay in the model for good.
    ok, pairs = jnp.isfinite(loss), zip(arrays.state, changes, strict=True)
    changes = [None if new is None else jnp.where(ok, _lying_like(new, old), old) for old, new in pairs]
    return (loss, same | sums | extremes, changes), (found.grads, rows)


def _on_all(worker: Worker, mesh: AbstractMesh, arrays: Arrays) -> Any:
    """`_on_one` on all workers; each gradient gets an axis for them."""
    axes, count = worker.call.loss.axes, len(arrays.batch[0])
    specs = jax.tree.map(typed_spec, arrays)
    specs = specs._replace(batch=[by_workers(spec, axes) for spec in specs.batch])

    def mapped(evaluate: Callable[..., Evaluated], consts: list[Any]) -> Any:
        def on_one(consts: list[Any], arrays: Arrays) -> Any:
            same, (grads, rows) = _on_one(worker, functools.partial(evaluate, consts), arrays)
            return same, ([g[None] for g in grads], rows)

        in_specs, out_specs = (constant_specs(consts, axes), specs), (PartitionSpec(), PartitionSpec(axes))
        return over_workers(on_one, axes, in_specs, out_specs)(consts, arrays)

    def like() -> Any:
        """The arguments of `evaluate` in one worker, with the shardings that they have in the user's step."""

        def typed(x: Any, rows: tuple[int, ...] = ()) -> jax.ShapeDtypeStruct:
            shape, sharding = (*rows, *x.shape[len(rows) :]), NamedSharding(mesh, typed_spec(x))
            return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)

        weight = None if worker.call.weight(arrays.batch) is None else jnp.float32(0)
        whole, *rest = jax.tree.map(typed, (arrays, jnp.int32(0), weight))
        own = count * worker.call.loss.accumulate // worker.parts
        return whole._replace(batch=[typed(x, (own,)) for x in arrays.batch]), *rest

    with on_mesh(mesh):
        try:
            return in_workers(mapped, worker.evaluate, axes, like)
        except (TypeError, ValueError) as error:
            error.add_note(
                f"scape_jax.value_and_grad calls the loss function with {count // worker.parts} of the {count} rows of its "
                f"arguments {worker.call.batch_places}. It must not close over a part of the batch, batch_argnums= must "
                "name the batch if other arguments hold arrays too, and batch_axis= the axis of its rows if that is not the "
                "first."
            )
            raise


def _lying_like(new: jax.Array, old: jax.Array) -> jax.Array:
    """Along Explicit axes, the statistics of sharded activations come out sharded, wherever the model keeps them."""
    return new if typed_spec(new) == typed_spec(old) else jax.reshard(new, typed_spec(old))
