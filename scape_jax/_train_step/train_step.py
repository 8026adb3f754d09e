"""Defines `TrainStep`, which runs a complete training step under `shard_map`, so that users write no PartitionSpec.

Gradients stay local to each worker; the optimizer owns the exchange.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.gradients import split_model_loss
from _scape_common.adapters.initial_params import check_same_batch, copy_aliased_buffers, place_param
from _scape_common.adapters.model_state import unwrap_keys
from _scape_common.adapters.partition import Rest, apply_changes, partition_model
from _scape_common.arrays.trees import describe_mismatch
from _scape_common.checks import check_integer
from _scape_common.memory.host_memory import has_host_memory
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.shared_mesh import Workers, check_unshared, device_mesh, resolve_mesh
from _scape_common.split.stages import SplitLoss
from _scape_common.typing import Batch, Filter, OptState, Params, PyTree, Shaped, Specs
from scape_jax._core.density import Level
from scape_jax._core.exchange import communicating_states
from scape_jax._core.wire import WireBytes
from scape_jax._optax import diagnostics
from scape_jax._optax.node_traffic import warn_if_devices_repeat
from scape_jax._optax.preflight import check_equal_on_workers
from scape_jax._train_step import bytes_sent
from scape_jax._train_step.jit_step import jit_train_step
from scape_jax._train_step.layout import StepLayout
from scape_jax._train_step.program_cache import ProgramCache
from scape_jax._train_step.worker_step import check_batch


class TrainStep:
    """Runs one training step on all workers. `make_train_step` creates it.

    Where its methods take `params` they take the whole model, as `make_train_step` describes it.

    Attributes:
      workers: the mesh of the workers.
      mesh: the physical mesh, on which all arrays are placed. It differs only if workers share devices.
    """

    def __init__(
        self,
        loss_fn: Callable[[Any, Any], Any],
        tx: Any,
        mesh: Workers | int,
        axis_name: AxisName,
        accumulate: int,
        with_telemetry: bool,
        offload: bool | Literal["auto"],
        param_specs: Specs,
        wrt: Filter = None,
        has_aux: bool = False,
        replica_axis: AxisName = None,
        local_statistics: bool = False,
    ):
        names, mesh = axis_tuple(axis_name), resolve_mesh(mesh, axis_name)
        missing = [n for n in names if n not in mesh.axis_names]
        if missing or not names:
            raise ValueError(
                f"axis_name must name the workers' axis of the mesh, got {missing[0] if missing else axis_name!r}; the "
                f"mesh has {tuple(mesh.axis_names)}. Use one of these; one worker is an axis of size 1."
            )
        self._replica_axes = axis_tuple(replica_axis)
        others = [a for a in mesh.axis_names if a not in names]
        if not set(self._replica_axes) <= set(others) or (replica_axis and param_specs is not None):
            raise ValueError(
                f"replica_axis must name one of the mesh's axes inside a worker, {others}, and excludes param_specs, got "
                f"{replica_axis!r}. Leave it out for workers of one device, or for sharded parameters."
            )
        self._batch_shards = int(np.prod([mesh.shape[a] for a in (*names, *self._replica_axes)]))
        check_integer("accumulate", accumulate, 1, "1 is no accumulation.")
        check_unshared(mesh, "param_specs", param_specs is not None)
        check_unshared(mesh, "a second axis of the mesh", len(mesh.axis_names) > 1)
        self.workers, self.mesh, self.axis_name = mesh, device_mesh(mesh), axis_name
        self.num_workers = int(np.prod([mesh.shape[n] for n in names]))
        self._param_specs = param_specs
        self.accumulate = accumulate
        self.tx = tx
        self._loss_fn, self._wrt = loss_fn, wrt
        self._loss_options = {
            "accumulate": accumulate,
            "has_aux": has_aux,
            "local_statistics": local_statistics,
        }
        self._with_telemetry = with_telemetry
        self._offload = has_host_memory(mesh, offload)
        self._reset_layout(None)

    def _reset_layout(self, layout: StepLayout | None) -> None:
        """Switches to another model's layout, or to none, and drops the cached programs."""
        self._layout = layout
        self.__dict__.pop("_programs", None)
        self._returned: list[int] = []  # ids of the arrays that the last step gave back
        self._wire: dict[int | None, WireBytes] = {}

    @functools.cached_property
    def _programs(self) -> ProgramCache:
        platform = self.mesh.devices.flat[0].platform
        return ProgramCache(self._require_layout("the step").tx, self._build_program, platform)

    def init(self, params: Params) -> Any:
        """Checks the parameters and makes the optimizer state, with each worker's buffers on its own devices.

        Args:
          params: the model, equal on all workers; its trainable leaves must be floating-point arrays.

        Returns:
          The optimizer state; per-worker buffers have a leading axis W.

        Raises:
          TypeError: a leaf is not floating-point. ValueError: workers hold different parameters, or `tx` exchanges nothing.
        """
        params, rest = partition_model(params, self._wrt)
        layout = self._layout_for(params)
        if layout is not self._layout:
            self._reset_layout(layout)
        specs = layout.state.specs
        warn_if_devices_repeat(self.mesh, axis_tuple(self.axis_name), layout.inner_sizes)
        diagnostics.warn_if_unsharding(params, layout.param_specs)
        if layout.sharded is None:
            diagnostics.warn_if_updates_underflow(params, layout.tx.learning_rate)
        params = layout.place(params)
        check_equal_on_workers(params, self.mesh, self.axis_name, layout.param_specs)
        if self.mesh.is_multi_process and jax.tree.leaves(rest):  # keys may be from another seed in each
            check_equal_on_workers(unwrap_keys(self._replicate(rest)), self.mesh, self.axis_name)
        state = jax.jit(layout.shard_map(self.tx.init, (layout.param_specs,), specs))(params)
        return jax.device_put(state, layout.state_shardings()) if self._offload else state

    def abstract_state(self, params: Params) -> Any:
        """Returns the sharded ShapeDtypeStructs of the optimizer state, for restoring a checkpoint without allocating.

        Args:
          params: arrays or ShapeDtypeStructs.
        """
        layout = self._layout_for(partition_model(params, self._wrt)[0])

        def shard(leaf: Shaped, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)

        return jax.tree.map(shard, layout.state.like, layout.state_shardings())

    def abstract_params(self, params: Params) -> Any:
        """Returns the sharded ShapeDtypeStructs of the model as the step takes it, without allocating."""
        params, rest = partition_model(params, self._wrt)
        layout = self._layout_for(params)

        def to_struct(x: Shaped, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(self.mesh, spec))

        rest = jax.tree.map(lambda x: to_struct(x, PartitionSpec()), rest)
        return rest.join(jax.tree.map(to_struct, layout.params_like, layout.param_specs))

    def place(self, params: Params) -> Any:
        """Places the model on all workers, in the working copy's dtype if the master weights are sharded.

        A model that is already in that form is returned unchanged.
        """
        trained, rest = partition_model(params, self._wrt)
        return self._replicate(rest).write(params, self._layout_for(trained).place_working_copy(trained))

    def weights(self, params: Params, opt_state: OptState) -> Any:
        """Returns the model to evaluate or save, which is `params` itself or else the gathered float32 master weights.

        The latter communicates 4 bytes a parameter.
        """
        if not any("master" in x._fields for x in communicating_states(opt_state)):
            return params
        trained, rest = partition_model(params, self._wrt)
        layout, opt_state = self._validate_against_layout(trained, opt_state)
        if layout.sharded is None:
            return params
        return rest.join(layout.gather(layout.place_working_copy(trained), opt_state))

    def __call__(
        self, params: Params, opt_state: OptState, batch: Batch
    ) -> tuple[Any, Any, dict[str, jax.Array]]:
        """Takes one step. The trainable parameters and `opt_state` are donated, so use the returned ones.

        An nnx.Module is updated in place and returned, so all references to it and views of it stay valid.

        Args:
          params: the model, at first as given to `init`.
          opt_state: as returned by `init` or the previous step.
          batch: a tree of arrays with a leading global batch axis, divisible by W * accumulate; worker n takes the n-th
            contiguous shard, in `accumulate` micro-batches.

        Returns:
          (params, opt_state, metrics); metrics are scalars on the devices: loss (mean over all targets), grad_norm,
          clip_factor, skipped, with has_aux=True the auxiliary values, and with telemetry=True those of `telemetry` and
          wire_bytes, a Python int.

        Raises:
          ValueError: the batch does not divide, or parameters or state do not belong to this step. Raised before anything is
            compiled.
        """
        trained, opt_state, rest, batch = self._prepare_arguments(params, opt_state, batch)
        if not self._returned:
            check_same_batch(batch, self.mesh)
        trained, opt_state = self._donatable((trained, opt_state), (rest, batch))
        trained, opt_state, changes, metrics = self._run(trained, opt_state, rest, batch)
        self._returned = list(map(id, jax.tree.leaves((trained, opt_state))))
        return apply_changes(rest, changes).write(params, trained), opt_state, metrics

    def flush(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        """Applies the last step's gradients if overlap has left them pending, and returns (params, opt_state).

        All processes call it after the last step, and after each step that should not overlap. Its arguments are donated.
        """
        return params, opt_state

    def compile_ahead(
        self,
        params: Params,
        opt_state: OptState,
        batch: Batch,
        *,
        steps: int | None = None,
        on_wait: Callable[[], Any] | None = None,
    ) -> bool:
        """Compiles the step for the final density in the background; call it before the first step.

        A sparse method has two compiled steps: one that chooses among the densities of the warm-up, and a faster one for the
        final density, which is otherwise compiled in the middle of the run. The thread also traces loss_fn.

        Args:
          params, opt_state, batch: of the next step; only their types and shardings are used.
          steps: how many steps will be taken; if they do not get past the warm-up, nothing is compiled.
          on_wait: called without arguments if a step has to wait for that compilation.

        Returns:
          Whether a step is being compiled: not if there is only one, or the warm-up is over already.

        Raises:
          ValueError: as a step would. An error in the background is raised by the step that needs its result.
        """
        arguments = self._prepare_arguments(params, opt_state, batch)
        return self._programs.compile_ahead(arguments, steps, on_wait)

    def lower(
        self,
        params: Params,
        opt_state: OptState,
        batch: Batch,
        *,
        final: bool = False,
        platforms: tuple[str, ...] | None = None,
    ) -> jax.stages.Lowered:
        """Lowers the step without compiling or running it, so that it can be inspected or compiled elsewhere.

        Args:
          params, opt_state, batch: of a step, or their ShapeDtypeStructs with shardings.
          final: take the program of the final density, without the choice among those of the warm-up.
          platforms: platforms to compile for, such as ("cuda",); None for that of the mesh.

        Raises:
          ValueError: the batch does not divide.

        Example:
          >>> import jax, jax.numpy as jnp, scape_jax
          >>> mesh = jax.make_mesh((1,), ("data",))
          >>> loss_fn = lambda params, batch: jnp.mean((batch @ params["w"]) ** 2)
          >>> step = scape_jax.make_train_step(loss_fn, scape_jax.adams(1e-3, axis_name="data"), mesh)
          >>> params = {"w": jnp.ones((4, 2))}
          >>> lowered = step.lower(params, step.init(params), jnp.ones((8, 4)))
          >>> lowered.compile().memory_analysis().argument_size_in_bytes > 0
          True
        """
        check_batch(batch, self._batch_shards, self.accumulate)
        params, rest = partition_model(params, self._wrt)
        layout, opt_state = self._validate_against_layout(params, opt_state)
        level = layout.tx.final_level if final else 0
        traced = self._build_program(level or None).trace(params, opt_state, rest, batch)
        return traced.lower(lowering_platforms=platforms)

    def telemetry(self, opt_state: OptState) -> dict[str, jax.Array]:
        """Returns the statistics of masks and residuals from `scape_jax.telemetry`, or {} for dense methods."""
        layout = self._require_layout("telemetry")
        layout.state.check(opt_state)
        return layout.telemetry_fn(opt_state)

    def wire_bytes(self, step: int | None = None) -> WireBytes:
        """Returns the bytes that a worker sends in step number `step`, counted from 1. None means after the warm-up.

        Needs `init`, `abstract_state` or one step before. Uses the closed forms of the optimizers in `tx`; if one has none,
        it counts from the update's jaxpr.
        """
        layout = self._require_layout("wire_bytes")
        tx = layout.tx
        if tx.wire is None:
            return bytes_sent.from_jaxpr(layout, self.num_workers)
        if step is not None and step > tx.final_count:
            step = None
        if step not in self._wire:
            self._wire[step] = bytes_sent.from_closed_form(tx, layout, self.num_workers, step)
        return self._wire[step]

    def collective_bytes(self, level: int | None = None) -> dict[str, int]:
        """Returns one device's operand bytes for the update's collectives, as `collective_operand_bytes` counts them.

        Those among the devices of a worker, 8 bytes, are left out.
        """
        return bytes_sent.operand_bytes(self._require_layout("collective_bytes"), level)

    def _run(self, *arguments: Any) -> Any:
        """Runs the step on prepared arguments, and returns (params, opt_state, model state changes, metrics)."""
        *results, metrics = self._programs.run(*arguments)
        if self._with_telemetry:
            metrics["wire_bytes"] = self.wire_bytes(self._programs.steps_taken).total_bytes
        return *results, metrics

    def _donatable(self, donated: PyTree, kept: PyTree) -> Any:
        """Copies the buffers that occur twice. The last step's results have none."""
        is_returned = list(map(id, jax.tree.leaves(donated))) == self._returned
        return donated if is_returned else copy_aliased_buffers(donated, kept)

    def _layout_for(self, params: Params) -> StepLayout:
        """Returns the layout for these parameters. The first one is kept until `init` gets another model."""
        if self._layout is not None and self._layout.matches_params(params):
            return self._layout
        layout = StepLayout(
            params,
            self.tx,
            self.workers,
            self.axis_name,
            self._param_specs,
            self._offload,
            self._replica_axes,
        )
        self._layout = self._layout or layout
        return layout

    def _require_layout(self, user: str) -> StepLayout:
        """Returns the layout of the step's model, and raises ValueError if there is none yet."""
        if self._layout is None:
            raise ValueError(f"{user} needs the parameters' shapes: call init(params) first.")
        return self._layout

    def _validate_against_layout(self, params: Params, opt_state: OptState) -> tuple[StepLayout, OptState]:
        """Returns the step's layout and the migrated state, and raises ValueError if the arguments do not match."""
        layout = self._layout or self._layout_for(params)
        if not layout.matches_params(params):
            raise ValueError(
                "params belong to another model than the one that this step was initialized with: "
                f"{describe_mismatch(params, layout.params_like)}. Make a step for each model."
            )
        return layout, layout.state.migrate_and_check(opt_state)

    def _prepare_arguments(
        self, params: Params, opt_state: OptState, batch: Batch
    ) -> tuple[Any, Any, Rest, Any]:
        """Validates and places the step's inputs, and returns (trainable parameters, state, rest of the model, batch)."""
        check_batch(batch, self._batch_shards, self.accumulate)
        # A loss function may check a batch whose values are on the host, since compiled code cannot raise an error.
        check_on_host = getattr(self._loss_fn, "batch_on_host", None)
        if check_on_host is not None:
            batch = check_on_host(batch)
        params, rest = partition_model(params, self._wrt)
        layout, opt_state = self._validate_against_layout(params, opt_state)
        return layout.place_working_copy(params), opt_state, self._replicate(rest), batch

    def _replicate(self, rest: Rest) -> Rest:
        replicated = NamedSharding(self.mesh, PartitionSpec())
        return jax.tree.map(lambda x: place_param(x, replicated), rest)

    def _split_loss(self, params: Params, rest: Rest, batch: Batch) -> SplitLoss:
        """Traces the loss for one worker's arguments."""
        layout = self._require_layout("the step")
        options: Any = self._loss_options | {"frozen": layout.frozen}
        return split_model_loss(self._loss_fn, params, rest, batch, axis_tuple(layout.batch_axes), **options)

    def _build_program(self, level: Level) -> Any:
        """Builds the jitted step for a density level."""
        return jit_train_step(
            self._split_loss,
            self._require_layout("the step"),
            level=level,
            accumulate=self.accumulate,
            with_telemetry=self._with_telemetry,
        )
