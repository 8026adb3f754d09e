"""Splits an overlapped step into four stages, of which `differentiate` and `apply` do not depend on each other.

`scape_jax.plain.overlap_step` has the equations. Between stages, local values have a leading axis of workers.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec

from _scape_common.adapters.look_ahead import finite_or
from _scape_common.arrays.finite import is_computed
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis, path_name
from _scape_common.mesh.shared_mesh import SharedMesh
from _scape_common.split.stages import SplitLoss
from _scape_common.typing import Batch, Grads, OptState, Params, PyTree, Specs
from scape_jax._compress.transformation import CompressState
from scape_jax._core.exchange import communicating_states
from scape_jax._core.overlap import Overlap, OverlapState
from scape_jax._train_step.jit_step import make_update_fn
from scape_jax._train_step.layout import StepLayout
from scape_jax._train_step.worker_step import changes_if, join_metrics, step_metrics

_REPLICATED = PartitionSpec()


@dataclasses.dataclass(frozen=True, eq=False)
class Stages:
    """Holds the stages as functions of global arrays, to be jitted together or apart. `specs` are those of the state."""

    split_loss: Callable[[Params, Any, Batch], SplitLoss]
    compute_dtype: Callable[[str], Any] | None
    layout: StepLayout
    specs: Specs
    _traced: dict[Any, SplitLoss] = dataclasses.field(default_factory=dict)

    def predict(
        self, params: Params, state: OverlapState, rest: PyTree, batch: Batch
    ) -> tuple[Params, PyTree]:
        """Returns the next parameters as each worker predicts them, and the counts of the global batch."""

        def on_worker(params: Params, state: OverlapState, rest: PyTree, batch: Batch) -> Any:
            def if_usable(new: jax.Array, old: jax.Array) -> jax.Array:
                return jnp.where(state.is_pending, finite_or(new, old), old)

            locally_updated = self._update(params, state, Overlap(predicts=True))[0]
            predicted = self._cast(jax.tree.map(if_usable, locally_updated, params))
            loss, inputs = self._loss(predicted, rest, batch)
            return add_leading_axis(predicted), loss.sum_counts(inputs, batch)

        in_specs = self.layout.param_specs, self.specs, _REPLICATED, self._local
        return self.layout.map_workers(on_worker, in_specs, (self.specs.gradients, _REPLICATED))(
            params, state, rest, batch
        )

    def differentiate(
        self, predicted: Params, counts: PyTree, rest: PyTree, batch: Batch, *, halves: bool = False
    ) -> tuple[Grads, PyTree, Overlap]:
        """Returns the gradients, the local results for `finish`, and the points in time for `apply`."""

        def on_worker(predicted: Params, counts: PyTree, rest: PyTree, batch: Batch) -> Any:
            loss, inputs = self._loss(drop_leading_axis(predicted), rest, batch)
            passes = loss.differentiate(inputs, counts, batch, halves)
            end = jnp.stack([is_computed(x) for x in jax.tree.leaves(passes.grads)]).all()
            times = Overlap(halfway=is_computed(passes.halfway), end=end)
            value, grads = jax.tree.map(lambda x: x.astype(jnp.float32), (passes.loss, passes.grads))
            return add_leading_axis((grads, (value, passes.pending, counts), times))

        in_specs = self.specs.gradients, _REPLICATED, _REPLICATED, self._local
        out_specs = self._local_gradients, self._local, self._local
        return self.layout.map_workers(on_worker, in_specs, out_specs)(predicted, counts, rest, batch)

    def apply(self, params: Params, state: OverlapState, times: Overlap) -> tuple[Params, OverlapState]:
        """Exchanges the pending gradients, and updates the true parameters by their mean."""

        def on_worker(params: Params, state: OverlapState, times: Overlap) -> Any:
            params, optimizer = self._update(params, state, drop_leading_axis(times))
            return params, state._replace(optimizer=optimizer, is_pending=jnp.zeros((), bool))

        specs = self.layout.param_specs, self.specs
        return self.layout.map_workers(on_worker, (*specs, self._local), specs)(params, state, times)

    def finish(
        self, params: Params, state: OverlapState, grads: Grads, results: PyTree, rest: PyTree, batch: Batch
    ) -> Any:
        """Combines the local results, and returns (the state with the new gradients, model state changes, metrics)."""

        def on_worker(
            params: Params, state: OverlapState, grads: Grads, results: PyTree, rest: PyTree, batch: Batch
        ) -> Any:
            grads = lax.pmean(grads, self.layout.replica_axes)
            split, inputs = self._loss(self._cast(params), rest, batch)
            loss, pending, counts = drop_leading_axis(results)
            loss, leaves = split.finish(inputs, counts, pending, loss)
            aux, changes = split.unflatten(leaves)
            # Whether the optimizer skips this batch is known only in the next step.
            floats = [x for x in jax.tree.leaves((loss, changes)) if jnp.issubdtype(x.dtype, jnp.floating)]
            is_finite = jnp.stack([jnp.isfinite(x).all() for x in floats]).all()
            changes = changes_if(is_finite, changes, rest)
            metrics = join_metrics(aux, step_metrics(state.optimizer) | {"loss": loss})
            return OverlapState(state.optimizer, grads, loss, jnp.ones((), bool)), changes, metrics  # type: ignore[call-arg]

        param_specs, local = self.layout.param_specs, self._local
        in_specs = (param_specs, self.specs, self._local_gradients, local, _REPLICATED, local)
        mapped = self.layout.map_workers(on_worker, in_specs, (self.specs, _REPLICATED, _REPLICATED))
        return mapped(params, state, grads, results, rest, batch)

    def step(self, is_pending: bool, params: Params, state: OverlapState, rest: PyTree, batch: Batch) -> Any:
        """Runs all stages, and returns (params, state, model state changes, metrics)."""
        # Under vmap, a time that is local to a worker would make the whole update local.
        is_timed = is_pending and not isinstance(self.layout.workers, SharedMesh)
        # XLA starts no collective of the outer program inside a loop, so each of the two in `compress` needs its own loop.
        halves = is_timed and any(isinstance(x, CompressState) for x in communicating_states(state))
        predicted = self.predict(params, state, rest, batch)
        grads, results, times = self.differentiate(*predicted, rest, batch, halves=halves)
        if is_pending:
            params, state = self.apply(params, state, times if is_timed else Overlap())
            # XLA has one collective in flight at a time, so those of `finish` must not come before the exchange's.
            params, state, grads, results = lax.optimization_barrier((params, state, grads, results))
        return params, *self.finish(params, state, grads, results, rest, batch)

    def _loss(self, params: Params, rest: PyTree, batch: Batch) -> tuple[SplitLoss, list[Any]]:
        """Returns one worker's loss and its inputs. The stages share one trace of it, whose reductions they hand on."""
        leaves, treedef = jax.tree.flatten((params, rest, batch))
        key = treedef, *((x.shape, x.dtype) for x in leaves)
        if key not in self._traced:
            self._traced[key] = self.split_loss(params, rest, batch)
        return self._traced[key], self._traced[key].inputs((params, rest))

    def _cast(self, params: Params) -> Params:
        dtype_of = self.compute_dtype or (lambda _: None)
        return jax.tree.map_with_path(lambda path, x: x.astype(dtype_of(path_name(path)) or x.dtype), params)

    @property
    def _local(self) -> PartitionSpec:
        return PartitionSpec(self.layout.batch_axes)

    @property
    def _local_gradients(self) -> Specs:
        return self._local if self.layout.replica_axes else self.specs.gradients

    def _update(self, params: Params, state: OverlapState, overlap: Overlap) -> tuple[Params, OptState]:
        return make_update_fn(self.layout)(
            params, state.optimizer, drop_leading_axis(state.gradients), state.loss, overlap
        )[:2]
