"""Defines the TrainStep of `make_train_step(..., overlap=True)`, whose state also holds the pending gradients."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from _scape_common.adapters.flatten import find_nodes
from _scape_common.adapters.partition import partition_model
from _scape_common.arrays.trees import describe_mismatch, tree_signature
from _scape_common.mesh.shared_mesh import result_sharding
from _scape_common.typing import OptState, Params
from scape_jax._baselines.all_reduce import AllReduceState
from scape_jax._compress.transformation import CompressState
from scape_jax._core.density import Level
from scape_jax._core.exchange import Role, communicating_states, role_of
from scape_jax._core.overlap import Overlap, OverlapState
from scape_jax._train_step import bytes_sent
from scape_jax._train_step.layout import StepLayout, state_specs
from scape_jax._train_step.overlap_programs import OverlapPrograms
from scape_jax._train_step.overlap_stages import Stages
from scape_jax._train_step.train_step import TrainStep


class OverlappedStep(TrainStep):
    """Exchanges the last step's gradients while it computes new ones. It also takes the state of a plain step."""

    def _reset_layout(self, layout: StepLayout | None) -> None:
        super()._reset_layout(layout)
        for name in ("_overlapped", "_like"):
            self.__dict__.pop(name, None)

    def init(self, params: Params) -> Any:
        return self._with_no_gradients(super().init(params))

    def abstract_state(self, params: Params) -> Any:
        layout = self._layout_for(partition_model(params, self._wrt)[0])
        return self._like if layout is self._layout else self._abstract_state(layout)

    def flush(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        trained, rest = partition_model(params, self._wrt)
        layout, opt_state = self._validate_against_layout(trained, opt_state)
        trained, opt_state = self._overlap_programs.flush(
            *self._donatable((layout.place(trained), opt_state), rest)
        )
        return rest.write(params, trained), opt_state

    def telemetry(self, opt_state: OptState) -> dict[str, jax.Array]:
        return super().telemetry(opt_state.optimizer if isinstance(opt_state, OverlapState) else opt_state)

    @property
    def passes_secs(self) -> float:
        """Returns how long the last step computed gradients beside its exchange, or 0 unless a thread did so."""
        return self._overlap_programs.passes_secs

    def _run(self, *arguments: Any) -> Any:
        params, opt_state, changes, metrics = self._overlap_programs.run(*arguments)
        if self._with_telemetry:
            metrics |= self.telemetry(opt_state) | {"wire_bytes": self.wire_bytes().total_bytes}
        return params, opt_state, changes, metrics

    def _build_program(self, level: Level) -> Any:
        return self._overlap_programs.fused[True]

    @functools.cached_property
    def _overlap_programs(self) -> OverlapPrograms:
        layout = self._require_layout("the step")
        specs = state_specs(self._like, self.axis_name, layout.replica)
        return OverlapPrograms(
            Stages(self._split_loss, getattr(self._loss_fn, "compute_dtype", None), layout, specs)
        )

    @functools.cached_property
    def _like(self) -> OverlapState:
        return self._abstract_state(self._require_layout("the step"))

    def _abstract_state(self, layout: StepLayout) -> OverlapState:
        _check_optimizer(layout)
        struct: Any = jax.ShapeDtypeStruct
        gradients = jax.tree.map(
            lambda x: struct((self.num_workers, *x.shape), jnp.float32), layout.params_like
        )
        like = OverlapState(layout.state.like, gradients, struct((), jnp.float32), struct((), bool))  # type: ignore[call-arg]

        def shard(x: jax.ShapeDtypeStruct, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            return struct(x.shape, x.dtype, sharding=result_sharding(self.workers, spec))

        return jax.tree.map(shard, like, state_specs(like, self.axis_name, layout.replica))

    def _with_no_gradients(self, optimizer: OptState) -> OverlapState:
        like = self._like._replace(optimizer=None)
        zeros = lambda: jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), like)  # noqa: E731
        state = jax.jit(zeros, out_shardings=jax.tree.map(lambda x: x.sharding, like))()
        return state._replace(optimizer=optimizer)

    def _validate_against_layout(self, params: Params, opt_state: OptState) -> tuple[StepLayout, OptState]:
        if not isinstance(opt_state, OverlapState):
            layout, optimizer = super()._validate_against_layout(params, opt_state)
            return layout, self._with_no_gradients(optimizer)
        layout, optimizer = super()._validate_against_layout(params, opt_state.optimizer)
        if tree_signature(opt_state.gradients) != tree_signature(self._like.gradients):
            raise ValueError(
                f"the pending gradients in opt_state do not fit this step of {self.num_workers} workers: "
                f"{describe_mismatch(opt_state, self._like)}. Convert the state by scape_jax.resize_workers."
            )
        return layout, opt_state._replace(optimizer=optimizer)


def _check_optimizer(layout: StepLayout) -> None:
    """Raises ValueError unless a worker can run the optimizer on its local gradient without communicating."""
    state = layout.state.like
    others = [x for x in communicating_states(state) if not isinstance(x, CompressState | AllReduceState)]
    others += find_nodes(state, lambda node: role_of(node) is Role.PREPROCESSOR)
    if others:
        raise ValueError(
            "overlap=True needs an optimizer that follows scape_jax.compress or a dense all-reduce, got one with a "
            f"{type(others[0]).__name__}. Use optax.chain(scape_jax.compress(...), optimizer), or leave overlap out."
        )
    if any(bytes_sent.operand_bytes(layout, None, overlap=Overlap(predicts=True)).values()):
        raise ValueError(
            "with overlap=True only the exchange may communicate, and every wrapper around it must pass on the extra "
            "arguments of update, as optax.chain and optax.partition do. Leave out the transformation that does not."
        )
