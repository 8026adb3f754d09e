"""Where the parameters and the optimizer state of a step lie on its mesh, for one model."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding, PartitionSpec

from pallas_kernels.workers._arrays.trees import kind_of
from pallas_kernels.workers._memory.host_memory import HOST
from pallas_kernels.workers._mesh import replica as replicas
from pallas_kernels.workers._mesh.mapped import mapped
from pallas_kernels.workers._mesh.replica import Parts, Replica, axes_in, is_spec, make_replica
from pallas_kernels.workers._mesh.shared_mesh import Workers, devices_of, for_tracing, result_sharding
from pallas_kernels.workers._models.start import placed
from scape_jax._core.exchange import communicating_states
from scape_jax._core.own_state import OwnState, own_state
from scape_jax._core.worker_types import AxisName, axes_of
from scape_jax._entry.preflight import check_exchange, check_wrappers
from scape_jax._scape.telemetry import telemetry
from scape_jax._step.frozen import frozen_leaves
from scape_jax._step.wrapped import unwrapped


def state_specs(opt_state: Any, axis_name: AxisName = "data", replica: Replica | None = None) -> Any:
    """PartitionSpecs for an optimizer state: per-worker fields are sharded over the worker axis, the rest is replicated.

    Args:
      opt_state: an optax state (arrays or ShapeDtypeStructs), of any nesting.
      axis_name: the workers' mesh axis or axes.
      replica: how the parameters lie on the devices of one worker, if it has several; see `make_train_step`.

    Returns:
      A tree of PartitionSpecs with the structure of `opt_state`.
    """
    return replicas.state_specs(opt_state, (), (axis_name,), replica)


class StepLayout:
    """Lays out the parameters at once, and the state when it is first needed, since that traces `tx`.

    Args:
      params: arrays or ShapeDtypeStructs.
      tx: the optimizer.
      param_specs: as given to `make_train_step`.

    Attributes:
      workers, axis_name: the mesh of the workers, and their axis.
      mesh: their devices.
      offload: whether buffers wait in host memory between steps.
      replica: how the parameters lie on the devices of a worker, if it has several; else None.
      param_specs: PartitionSpecs, a tree like the parameters.
      frozen: for each parameter whether the optimizer makes no use of its gradient; known once `state` is.
    """

    def __init__(
        self, params: Any, tx: Any, workers: Workers, axis_name: AxisName, param_specs: Any, offload: bool
    ):
        mesh = devices_of(workers)
        self.workers, self.mesh, self.axis_name, self.offload = workers, mesh, axis_name, offload
        self._tx = tx
        self._axes = axes_of(axis_name)
        self._sharded: Any = getattr(tx, "sharded", None)
        self._given = jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), params)
        self._kind = kind_of(params)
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

    def is_of(self, params: Any) -> bool:
        """Whether it was made for parameters of this structure and these shapes."""
        return kind_of(params) == self._kind

    def place(self, params: Any) -> Any:
        """The parameters as global arrays on the mesh."""
        return jax.tree.map(placed, params, self._shardings)

    def place_copy(self, params: Any) -> Any:
        """The same as the step takes them: if sharded in the type of the working copy."""
        params = self.place(params)
        return params if self._sharded is None else self._sharded.copy(params)

    @property
    def parts(self) -> Parts | None:
        return None if self.replica is None else self.replica.parts

    def mapped(self, fn: Callable, in_specs: Any, out_specs: Any) -> Callable:
        """`fn` on each worker, or each of its devices."""
        # check_vma=False: gradients of replicated parameters stay local instead of being summed silently.
        return mapped(fn, self.workers, in_specs, out_specs, check_vma=False)

    def traceable(self, fn: Callable, in_specs: Any, out_specs: Any) -> Callable:
        """`mapped` as a cluster runs it, also if workers share devices; to be traced, not run."""
        return mapped(fn, for_tracing(self.workers), in_specs, out_specs, check_vma=False)

    # The optimizer state -------------------------------------------------------------------------------------------

    @functools.cached_property
    def _unchecked(self) -> OwnState:
        state = own_state(
            self._tx.init,
            self.traceable,
            self._given,
            self.param_specs,
            self.workers,
            self.axis_name,
            self.replica,
        )
        if not communicating_states(state.like):
            raise ValueError(
                "tx must exchange gradients between workers, got a transformation that does not. Use scape_jax.scape "
                "or another of its optimizers, or chain scape_jax.all_reduce_gradients(axis_name) before it. For local "
                "steps and gossip use gasloc_jax.make_round or gasloc_jax.with_gossip."
            )
        check_wrappers(state.like, self.workers, self.axis_name)
        return state

    @functools.cached_property
    def tx(self) -> Any:
        """The optimizer with what it knows of its exchange, also if optax has wrapped it."""
        if hasattr(self._tx, "wire") or getattr(self._tx, "apply", None):
            return self._tx
        state, specs = self._unchecked, self.param_specs

        def trace(fn: Callable[..., None]) -> None:
            traceable = self.traceable(fn, (specs, state.specs, specs), PartitionSpec())
            jax.eval_shape(traceable, self._given, state.like, self._given)

        return unwrapped(self._tx, self.axis_name, self.replica, trace)

    @property
    def has_other_transformations(self) -> bool:
        """Whether `tx` does more than one of our optimizers."""
        return self.tx is not self._tx and self.tx.apply is None

    @functools.cached_property
    def state(self) -> OwnState:
        """Structure, shapes and specs of the optimizer state, and the check of states against them.

        Raises:
          ValueError: `tx` does not exchange gradients, or leaves workers with different parameters.
        """
        state, param_specs = self._unchecked, self.param_specs
        extra = {"level": getattr(self.tx, "final_level", 0) or None, "parts": self.parts}
        update = functools.partial(
            self.update, **{name: value for name, value in extra.items() if value is not None}
        )
        if self.has_other_transformations:  # those of scape_jax freeze nothing by themselves
            both = self.traceable(update, (param_specs, state.specs, param_specs), (param_specs, state.specs))
            self.frozen = frozen_leaves(both, self.params_like, state.like)
        check_exchange(
            update,
            self.params_like,
            state.like,
            param_specs,
            state.specs,
            for_tracing(self.workers),
            self.axis_name,
            self.frozen,
        )
        return state

    @functools.cached_property
    def params_like(self) -> Any:
        """ShapeDtypeStructs of the parameters as the step takes them."""
        return self._given if self._sharded is None else jax.eval_shape(self._sharded.copy, self._given)

    @property
    def update(self) -> Callable:
        """(gradients, state, parameters) -> (updates, new state); with sharded parameters (new parameters, new state)."""
        return optax.with_extra_args_support(self.tx).update if self._sharded is None else self.tx.apply

    @functools.cached_property
    def on_host(self) -> Any:
        """A tree like the optimizer state: True for arrays that wait in host memory between steps.

        These are each worker's own buffers except its masks, which are small and gathered while the gradients are computed.
        """

        def waits(spec: PartitionSpec, x: jax.ShapeDtypeStruct) -> bool:
            per_worker = bool(set(axes_in(spec)) & set(self._axes))
            return self.offload and per_worker and jnp.issubdtype(x.dtype, jnp.floating)

        return jax.tree.map(waits, self.state.specs, self.state.like, is_leaf=is_spec)

    def state_shardings(self) -> Any:
        """Shardings of the optimizer state between steps."""

        def sharding_of(spec: PartitionSpec, on_host: bool) -> NamedSharding:
            sharding = result_sharding(self.workers, spec)
            return sharding.with_memory_kind(HOST) if on_host else sharding

        return jax.tree.map(sharding_of, self.state.specs, self.on_host, is_leaf=is_spec)

    def moved(self, opt_state: Any, space: Any) -> Any:
        """The state, with the arrays that may wait in host memory moved to `space`."""
        return jax.tree.map(
            lambda x, waits: jax.device_put(x, space) if waits else x, opt_state, self.on_host
        )

    # Programs that read it -----------------------------------------------------------------------------------------

    @functools.cached_property
    def gather(self) -> Callable[[Any, Any], Any]:
        """(working copy, state) -> the exact parameters, if they are sharded."""
        gather = self.mapped(self._sharded.gather, (self.param_specs, self.state.specs), self.param_specs)
        return jax.jit(lambda params, state: gather(params, self.moved(state, jax.memory.Space.Device)))

    @functools.cached_property
    def figures(self) -> Callable[[Any], dict[str, jax.Array]]:
        """State -> the figures of `scape_jax.telemetry`."""
        fn = functools.partial(telemetry, axis_name=self.axis_name, parts=self.parts)
        figures = self.mapped(fn, (self.state.specs,), PartitionSpec())
        return jax.jit(lambda state: figures(self.moved(state, jax.memory.Space.Device)))
