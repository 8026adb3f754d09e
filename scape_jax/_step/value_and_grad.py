"""`value_and_grad` for a user's own step: the gradients stay each worker's own, so that the optimizer can compress them."""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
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
from pallas_kernels.workers._models.gradients import Evaluated, evaluate
from pallas_kernels.workers._models.model import replaced
from pallas_kernels.workers._models.state import agreed
from scape_jax._core.checks import check_whole_number
from scape_jax._core.worker_types import AxisName, axes_of, own_on_workers
from scape_jax._entry import slips
from scape_jax._entry.own_gradient import SOURCE, OwnGradient
from scape_jax._entry.placement import check_whole_in_workers
from scape_jax._step.arguments import Arguments
from scape_jax._step.call import Call
from scape_jax._step.worker_step import check_batch, mean_weight, shares


def value_and_grad(
    loss_fn: Callable[..., Any],
    argnums: Any = 0,
    has_aux: bool = False,
    *,
    axis_name: AxisName,
    accumulate: int = 1,
    batch_argnums: int | str | Sequence[int | str] | None = None,
) -> Callable[..., Any]:
    """`jax.value_and_grad` and `nnx.value_and_grad` for the optimizers here: gradients are not summed over the workers.

    Each worker calls `loss_fn` with its own rows of the batch and its own random numbers. Use it in a jitted step under
    `jax.set_mesh`, or inside pmap or shard_map. Communicates the loss, the auxiliary values and the state of the model.

    Args:
      loss_fn: (parameters, batch, ...) -> the mean loss of that batch. It may change the state of objects of flax.nnx among
        its arguments, which is then agreed on as in `make_train_step`. An attribute `batch_weight` means what it does there.
      argnums: the place of the parameters: a tree, or nnx.Modules whose nnx.Params are trained; `nnx.DiffState(place,
        filter)` trains others.
      has_aux: loss_fn returns (loss, any tree). Arrays in it with a row for each example come back whole, other
        floating-point arrays as means over the workers, and whole numbers that are computed from the batch as sums.
      axis_name: mesh axis (or axes) of the workers, as the optimizer has it.
      accumulate: micro-batches that each worker takes one after the other, with the memory of one.
      batch_argnums: places or names of the arguments that hold the batch. By default all arrays beside the parameters do,
        except scalars and keys.

    Returns:
      A function with the arguments of `loss_fn` that returns (loss, gradients), or ((loss, aux), gradients). The loss is the
      mean over the workers. In place of each gradient stands a node of the tree whose `value` has a row for each worker.

    Raises:
      ValueError: there is no such axis, no batch among the arguments, or its rows do not divide among the workers.

    Example:
      >>> import jax, jax.numpy as jnp, optax, scape_jax
      >>> tx = optax.chain(scape_jax.scape(1e-3, density=0.1, axis_name="data"))
      >>> loss_fn = lambda params, batch: jnp.mean((batch @ params["w"]) ** 2)
      >>> @jax.jit
      ... def step(params, state, batch):
      ...     loss, grads = scape_jax.value_and_grad(loss_fn, axis_name="data")(params, batch)
      ...     updates, state = tx.update(grads, state, params)
      ...     return optax.apply_updates(params, updates), state, loss
      >>> with jax.set_mesh(jax.sharding.Mesh(jax.devices()[:1], ("data",))):
      ...     params = {"w": jnp.ones((64, 128))}
      ...     params, state, loss = step(params, tx.init(params), jnp.ones((8, 64)))
    """
    check_whole_number("accumulate", accumulate, 1, "1 is no accumulation.")
    at, wrt = (argnums.argnum, argnums.filter) if hasattr(argnums, "argnum") else (argnums, None)
    check_whole_number("argnums", at, 0, "Put all that is trained into one argument.")
    if not axes_of(axis_name):
        raise ValueError(
            f"axis_name must name the workers' axis, got {axis_name!r}. One worker is an axis of size 1; without a mesh use "
            "jax.value_and_grad."
        )
    places = (batch_argnums,) if isinstance(batch_argnums, int | str) else batch_argnums

    @functools.wraps(loss_fn)
    def differentiated(*args: Any, **kwargs: Any) -> Any:
        arguments = Arguments.of(args, kwargs, at, places)
        trained, call = Call.of(arguments, wrt)
        worker, batch = _Worker(loss_fn, has_aux, axes_of(axis_name), accumulate), arguments.all("batch")
        if is_bound(worker.axes):
            check_batch(batch, 1, accumulate)
            call.plan.parts = lax.axis_size(worker.axes) * accumulate
            trained = jax.tree.map(lambda x: own_on_workers(x, axis_name), trained)
            (loss, whole, changes), (grads, rows) = worker.run(worker.evaluate, trained, call, batch)
        else:
            mesh = mesh_with(worker.axes, (trained, batch))
            if mesh is None:
                raise slips.no_mesh(axis_name)
            check_batch(batch, worker.count(mesh), accumulate)
            call.plan.parts = worker.count(mesh) * accumulate
            check_whole_in_workers(trained, worker.axes, mesh)
            on_all = functools.partial(worker.on_all, mesh)
            on_all.__name__ = SOURCE  # type: ignore[attr-defined]
            (loss, whole, changes), (grads, rows) = jax.jit(on_all)(trained, call, batch)
            grads = jax.tree.map(lambda x: OwnGradient(x, worker.axes), grads)
        if arguments.modules:
            nothing = type(grads)({})
            grads = arguments.like_model([grads.get(i, nothing) for i in range(len(arguments.modules))])
        replaced(call, changes).write()
        return ((loss, _aux(call, whole, rows)) if has_aux else loss), grads

    return differentiated


@dataclasses.dataclass(frozen=True)
class _Worker:
    """What each worker does; the attributes are arguments of `value_and_grad`."""

    loss_fn: Callable[..., Any]
    has_aux: bool
    axes: tuple[str, ...]
    accumulate: int

    def count(self, mesh: AbstractMesh) -> int:
        return math.prod(mesh.shape[a] for a in self.axes)

    def _weight_of(self, call: Call) -> Callable[[Any], Any] | None:
        batch_weight = getattr(self.loss_fn, "batch_weight", None)
        return batch_weight and functools.partial(call.plan.arguments.weight, batch_weight)

    def evaluate(
        self, trained: Any, call: Call, batch: list[Any], worker: jax.Array, weight: Any
    ) -> Evaluated:
        """The part without collectives. weight: the mean one of a worker's batch, or None."""
        return evaluate(
            self.loss_fn,
            trained,
            call.in_worker(worker, self.accumulate),  # type: ignore[arg-type]
            batch,
            accumulate=self.accumulate,
            has_aux=self.has_aux,
            share=shares(self._weight_of(call), weight),
        )

    def run(self, evaluated: Callable[..., Evaluated], trained: Any, call: Call, batch: list[Any]) -> Any:
        """((loss, auxiliary values, changes of the call), which are the same on all workers, (gradients, rows of aux))."""
        weight = mean_weight(self._weight_of(call), batch, self.axes)
        found = evaluated(trained, call, batch, lax.axis_index(self.axes), weight)
        changes = [*found.changes[: -1 - len(call.shared)], *[None] * len(call.shared)]
        kinds = [kind for kind in call.plan.kinds if kind != "mean" and not isinstance(kind, list)]
        whole: dict[str, Any] = {"mean": found.aux["means"], "sum": [], "same": []}
        rows = []
        for kind, x in zip(kinds, found.unweighted, strict=True):
            if isinstance(kind, int):
                x = jnp.moveaxis(x, kind + 1, 1)
                rows.append(x.reshape(-1, *x.shape[2:]))
            else:
                whole[kind].append(x.sum(axis=0, dtype=x.dtype) if kind == "sum" else x[0])
        sums = lax.psum(whole.pop("sum"), self.axes)
        loss, whole, changes = agreed((found.loss, whole, changes), self.axes)
        # Statistics of a batch that is not finite would stay in the model for good.
        pairs = zip(jax.tree.leaves(call), changes, strict=True)
        ok = jnp.isfinite(loss)
        changes = [None if new is None else jnp.where(ok, _lying_like(new, old), old) for old, new in pairs]
        return (loss, whole | {"sum": sums}, changes), (found.grads, rows)

    def on_all(self, mesh: AbstractMesh, trained: Any, call: Call, batch: list[Any]) -> Any:
        """`run` on all workers; each gradient gets an axis for them."""
        specs = jax.tree.map(typed_spec, (trained, call))
        rows = [by_workers(typed_spec(x), self.axes) for x in batch]

        def mapped(evaluated: Callable[..., Evaluated], consts: list[Any]) -> Any:
            def on_one(consts: list[Any], *args: Any) -> Any:
                same, (grads, rows) = self.run(functools.partial(evaluated, consts), *args)
                return same, (jax.tree.map(lambda g: g[None], grads), rows)

            in_specs = (constant_specs(consts, self.axes), *specs, rows)
            out_specs = (PartitionSpec(), PartitionSpec(self.axes))
            return over_workers(on_one, self.axes, in_specs, out_specs)(consts, trained, call, batch)

        with on_mesh(mesh):
            like = functools.partial(self._like, mesh, trained, call, batch)
            try:
                return in_workers(mapped, self.evaluate, self.axes, like)
            except (TypeError, ValueError) as error:
                count = len(batch[0])
                error.add_note(
                    f"scape_jax.value_and_grad calls the loss function with {count // call.plan.parts} of the {count} rows "
                    f"of its arguments {call.plan.arguments.batch_places}. It must not close over a part of the batch, and "
                    "batch_argnums= must name the batch if other arguments hold arrays too."
                )
                raise

    def _like(self, mesh: AbstractMesh, trained: Any, call: Call, batch: list[Any]) -> Any:
        """The arguments of `evaluate` in one worker, with the shardings that they have in the user's step."""

        def like(shape: tuple[int, ...], x: Any, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            sharding = NamedSharding(mesh, PartitionSpec(*spec))
            return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding, weak_type=jax.typeof(x).weak_type)

        weight_of = self._weight_of(call)
        weight = None if weight_of is None or weight_of(batch) is None else jnp.float32(0)
        whole = jax.tree.map(lambda x: like(x.shape, x, typed_spec(x)), (trained, call, jnp.int32(0), weight))
        count = self.count(mesh)
        own = [like((len(x) // count, *x.shape[1:]), x, typed_spec(x)) for x in batch]
        return *whole[:2], own, *whole[2:]


def _lying_like(new: jax.Array, old: jax.Array) -> jax.Array:
    """Along Explicit axes, the statistics of sharded activations come out sharded, wherever the model keeps them."""
    return new if typed_spec(new) == typed_spec(old) else jax.reshard(new, typed_spec(old))


def _aux(call: Call, whole: dict[str, list[Any]], rows: list[Any]) -> Any:
    """The auxiliary values in the user's tree."""
    waiting, of_rows = {kind: iter(values) for kind, values in whole.items()}, iter(rows)

    def value(kind: Any) -> Any:
        if isinstance(kind, list):
            return kind[0]
        return jnp.moveaxis(next(of_rows), 0, kind) if isinstance(kind, int) else next(waiting[kind])

    return call.plan.aux_tree.unflatten(map(value, call.plan.kinds))
