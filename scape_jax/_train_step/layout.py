"""Computes the shardings of a training step's parameters and optimizer state for one model."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.initial_params import place_param
from _scape_common.arrays.trees import tree_signature
from _scape_common.memory.host_memory import HOST
from _scape_common.mesh import replica as replicas
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.replica import Parts, Replica, axes_in, is_spec, make_replica, restrict_specs
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.mesh.shared_mesh import Workers, device_mesh, result_sharding, tracing_mesh
from _scape_common.typing import OptState, Params, Specs
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import communicating_states
from scape_jax._core.state_layout import StateLayout, infer_state_layout
from scape_jax._optax.preflight import check_exchange, check_wrappers
from scape_jax._scape.telemetry import telemetry
from scape_jax._train_step.frozen import frozen_leaves
from scape_jax._train_step.optax_wrappers import recover_optimizer


def state_specs(opt_state: OptState, axis_name: AxisName = "data", replica: Replica | None = None) -> Any:
    """Returns PartitionSpecs that shard an optimizer state's per-worker fields over the workers and replicate the rest.

    Args:
      opt_state: an optax state (arrays or ShapeDtypeStructs), of any nesting.
      axis_name: the workers' mesh axis or axes.
      replica: how the parameters are sharded over the devices of one worker, if it has several; see `make_train_step`.

    Returns:
      A tree of PartitionSpecs with the structure of `opt_state`.
    """
    return replicas.state_specs(opt_state, (), (axis_name,), replica)


class StepLayout:
    """Holds the shardings of the parameters, and lazily those of the optimizer state, which require tracing `tx`.

    Args:
      params: arrays or ShapeDtypeStructs.
      tx: the optimizer.
      param_specs: as given to `make_train_step`.

    Attributes:
      workers, axis_name: the mesh of the workers, and their axis.
      mesh: their devices.
      offload: whether buffers are kept in host memory between steps.
      replica: how the parameters are sharded over the devices of a worker, if it has several; else None.
      replica_axes: the axes over which a worker's devices each hold all parameters, and average their gradients densely.
      param_specs: PartitionSpecs, a tree like the parameters.
      frozen: for each parameter whether the optimizer makes no use of its gradient; known once `state` is.
    """

    def __init__(
        self,
        params: Params,
        tx: Any,
        workers: Workers,
        axis_name: AxisName,
        param_specs: Specs,
        offload: bool,
        replica_axes: tuple[str, ...] = (),
    ):
        mesh = device_mesh(workers)
        self.workers, self.mesh, self.axis_name, self.offload = workers, mesh, axis_name, offload
        self._tx, self.replica_axes = Optimizer.of(tx), replica_axes
        self._axes = axis_tuple(axis_name)
        self._input_structs = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), params
        )
        self._signature = tree_signature(params)
        self.frozen = (False,) * len(jax.tree.leaves(params))
        self.replica: Replica | None = None
        if param_specs is None:
            self.param_specs = jax.tree.map(lambda _: PartitionSpec(), params)
        else:
            self.replica = make_replica(params, param_specs, mesh, self._axes)
            self.param_specs = self.replica.specs
        self._shardings = jax.tree.map(
            lambda spec: NamedSharding(mesh, spec), self.param_specs, is_leaf=is_spec
        )

    def matches_params(self, params: Params) -> bool:
        """Returns whether the layout was made for parameters of this structure and these shapes."""
        return tree_signature(params) == self._signature

    def place(self, params: Params) -> Any:
        """Places the parameters on the mesh as global arrays."""
        return jax.tree.map(place_param, params, self._shardings)

    def place_working_copy(self, params: Params) -> Any:
        """Places the parameters on the mesh, cast to the working copy's dtype if the master weights are sharded."""
        params = self.place(params)
        return params if self.sharded is None else self.sharded.copy(params)

    @property
    def inner_sizes(self) -> dict[str, int]:
        """Returns the sizes of the mesh axes inside a worker."""
        return self.replica.sizes if self.replica else {a: self.mesh.shape[a] for a in self.replica_axes}

    @property
    def batch_axes(self) -> AxisName:
        return (*self._axes, *self.replica_axes) if self.replica_axes else self.axis_name

    @property
    def parts(self) -> Parts | None:
        return None if self.replica is None else self.replica.parts

    def shard_map(self, fn: Callable, in_specs: Specs, out_specs: Specs) -> Callable:
        """Wraps `fn` in a `shard_map` over all devices of the workers."""
        # check_vma=False: gradients of replicated parameters stay local instead of being summed silently.
        return shard_map_any_mesh(fn, self.workers, in_specs, out_specs, check_vma=False)

    def map_workers(self, fn: Callable, in_specs: Specs, out_specs: Specs) -> Callable:
        """Wraps `fn` in a `shard_map` over the workers, and leaves sharded parameters to XLA's partitioning."""
        if self.replica is None:
            return self.shard_map(fn, in_specs, out_specs)
        specs = restrict_specs((in_specs, out_specs), self._axes)
        return shard_map_any_mesh(
            fn, self.mesh, *specs, results=out_specs, axis_names=set(self._axes), check_vma=False
        )

    def shard_map_for_tracing(self, fn: Callable, in_specs: Specs, out_specs: Specs) -> Callable:
        """Wraps `fn` in a `shard_map` with one device per worker, even if workers share devices. It can only be traced."""
        return shard_map_any_mesh(fn, tracing_mesh(self.workers), in_specs, out_specs, check_vma=False)

    @functools.cached_property
    def _unchecked_state(self) -> StateLayout:
        state = infer_state_layout(
            self._tx.init,
            self.shard_map_for_tracing,
            self._input_structs,
            self.param_specs,
            self.workers,
            self.axis_name,
            self.replica,
        )
        if not communicating_states(state.like):
            raise ValueError(
                "tx does not exchange gradients between workers. Use scape_jax.scape or another of its optimizers, or "
                "chain scape_jax.all_reduce_gradients(axis_name) before it. For local steps and gossip use "
                "gasloc_jax.make_round or gasloc_jax.with_gossip."
            )
        check_wrappers(state.like, self.workers, self.axis_name)
        return state

    @functools.cached_property
    def tx(self) -> Any:
        """Returns the optimizer with its exchange metadata, recovering that if optax has wrapped it."""
        if self._tx.wire or self._tx.apply:
            return self._tx
        state, specs = self._unchecked_state, self.param_specs

        def trace(fn: Callable[..., None]) -> None:
            traceable = self.shard_map_for_tracing(fn, (specs, state.specs, specs), PartitionSpec())
            jax.eval_shape(traceable, self._input_structs, state.like, self._input_structs)

        return recover_optimizer(self._tx, self.axis_name, self.replica, trace)

    @property
    def sharded(self) -> Any:
        """Returns the optimizer's `MasterWeightFns` if the step takes a working copy of the parameters, and else None."""
        return self.tx.sharded

    @property
    def has_other_transformations(self) -> bool:
        """Returns whether the optax chain contains transformations other than one of our optimizers."""
        return self.tx is not self._tx and self.tx.apply is None

    @functools.cached_property
    def state(self) -> StateLayout:
        """Returns the structure, shapes and specs of the optimizer state, after validating the optimizer.

        Raises:
          ValueError: `tx` does not exchange gradients, or leaves workers with different parameters.
        """
        state, param_specs = self._unchecked_state, self.param_specs
        if self._tx.exchanges_over == self.axis_name:
            return state  # the check would trace it once more, which takes up to a third of a restart
        # The check traces an update at the final density.
        extra = {"level": self.tx.final_level or None, "parts": self.parts}
        extra = {name: value for name, value in extra.items() if value is not None}
        update = functools.partial(self.update, **extra)
        if self.has_other_transformations:  # those of scape_jax freeze nothing by themselves
            mapped_update = self.shard_map_for_tracing(
                update, (param_specs, state.specs, param_specs), (param_specs, state.specs)
            )
            self.frozen = frozen_leaves(mapped_update, self.params_like, state.like)
        check_exchange(
            update,
            self.params_like,
            state.like,
            param_specs,
            state.specs,
            tracing_mesh(self.workers),
            self.axis_name,
            self.frozen,
        )
        return state

    @functools.cached_property
    def params_like(self) -> Any:
        """Returns the ShapeDtypeStructs of the parameters that the step takes."""
        return (
            self._input_structs
            if self.sharded is None
            else jax.eval_shape(self.sharded.copy, self._input_structs)
        )

    @property
    def update(self) -> Callable:
        """Returns the optimizer's `update`, or its fused `apply` if the master weights are sharded."""
        return self.tx.update if self.sharded is None else self.tx.apply

    @functools.cached_property
    def on_host(self) -> Any:
        """Returns a pytree like the optimizer state that is True for the arrays offloaded to host memory.

        These are the per-worker buffers, except for the masks, which are small and gathered during the backward pass.
        """

        def is_offloaded(spec: PartitionSpec, x: jax.ShapeDtypeStruct) -> bool:
            per_worker = bool(set(axes_in(spec)) & set(self._axes))
            return self.offload and per_worker and jnp.issubdtype(x.dtype, jnp.floating)

        return jax.tree.map(is_offloaded, self.state.specs, self.state.like, is_leaf=is_spec)

    def state_shardings(self) -> Any:
        """Returns the shardings of the optimizer state between steps."""

        def leaf_sharding(spec: PartitionSpec, on_host: bool) -> NamedSharding:
            sharding = result_sharding(self.workers, spec)
            return sharding.with_memory_kind(HOST) if on_host else sharding

        return jax.tree.map(leaf_sharding, self.state.specs, self.on_host, is_leaf=is_spec)

    def move_offloaded(self, opt_state: OptState, space: Any) -> Any:
        """Moves the offloadable arrays of the optimizer state to the memory space `space`."""
        return jax.tree.map(
            lambda x, is_offloaded: jax.device_put(x, space) if is_offloaded else x, opt_state, self.on_host
        )

    @functools.cached_property
    def gather(self) -> Callable[[Any, Any], Any]:
        """Returns a jitted function that gathers the sharded master weights, given the working copy and the state."""
        gather = self.shard_map(self.sharded.gather, (self.param_specs, self.state.specs), self.param_specs)
        return jax.jit(
            lambda params, state: gather(params, self.move_offloaded(state, jax.memory.Space.Device))
        )

    @functools.cached_property
    def telemetry_fn(self) -> Callable[[Any], dict[str, jax.Array]]:
        """Returns a jitted function that computes the metrics of `scape_jax.telemetry` from the state."""
        fn = functools.partial(telemetry, axis_name=self.axis_name, parts=self.parts)
        metrics = self.shard_map(fn, (self.state.specs,), PartitionSpec())
        return jax.jit(lambda state: metrics(self.move_offloaded(state, jax.memory.Space.Device)))
