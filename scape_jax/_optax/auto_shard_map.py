"""Lets per-worker optax transformations run both inside `shard_map` and in a plain jitted step.

A `Placement` is the mesh with the parameters' PartitionSpecs, and `method` is "update" or "apply". A preprocessor, such as
whitening, changes per-worker gradients without exchanging them. OVERWRITTEN is Linen's collection for the state of fp8
layers.
"""

import contextvars
import dataclasses
import functools
from typing import Any, Unpack

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from _scape_common.adapters.flatten import find_nodes, is_equinox
from _scape_common.adapters.look_ahead import Probe
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.replica import axes_in
from _scape_common.mesh.user_mesh import find_mesh, is_bound, typed_spec
from _scape_common.typing import Grads, OptState, Params, PyTree
from scape_jax._core.chain import Optimizer
from scape_jax._core.density import Level
from scape_jax._core.exchange import Role, communicating_states, role_of
from scape_jax._core.flax_boxes import OVERWRITTEN, annotate_state
from scape_jax._core.state_layout import StateLayout, convert_state, infer_state_layout
from scape_jax._core.step_args import StepArgs
from scape_jax._optax import chain_checks, diagnostics
from scape_jax._optax.gradient_audit import audit_exchange
from scape_jax._optax.node_traffic import warn_if_link_wasted
from scape_jax._optax.per_worker_gradient import SCOPE, SOURCE, PerWorkerGradient, is_per_worker_gradient
from scape_jax._optax.placement import Placement, check_replicated_over_workers
from scape_jax._optax.preflight import check_equal_on_workers

# Whether `init` is called only to discover an optimizer's axis_name.
probing_axis = contextvars.ContextVar("probing_axis", default=False)


class AxisFound(Exception):
    """Carries an optimizer's axis_name out of whatever has wrapped it."""


def auto_shard_map(
    tx: optax.GradientTransformationExtraArgs,
    axis_name: AxisName,
    learning_rate: optax.ScalarOrSchedule | None = None,
    *,
    compresses: bool = True,
    **attributes: Any,
) -> Optimizer:
    """Wraps the per-worker transformation `tx` in `shard_map` whenever its `axis_name` is not already bound.

    Args:
      learning_rate: that of `tx`, for the checks, or None if `tx` has none.
      compresses: whether it sends fewer bytes than the all-reduce that jit would make.
      **attributes: further attributes of `Optimizer`.
    """
    dispatcher = ShardMapDispatcher(tx, axis_name, learning_rate, compresses)
    optimizer = Optimizer.of(tx)
    dispatcher.optimizer = optimizer.with_fields(
        init=dispatcher.init,
        update=functools.partial(dispatcher.call, "update"),
        apply=optimizer.apply and functools.partial(dispatcher.call, "apply"),
        learning_rate=learning_rate,
        **attributes,
    )
    return dispatcher.optimizer


def _has_overwritten(grads: Grads) -> bool:
    """Returns whether Linen's variables hold per-worker gradients beside the new state of fp8 layers."""
    if not isinstance(grads, dict) or OVERWRITTEN not in grads:
        return False
    return bool(find_nodes(grads, is_per_worker_gradient)) and not find_nodes(
        grads[OVERWRITTEN], is_per_worker_gradient
    )


def _has_several_workers(grads: Grads, axes: tuple[str, ...]) -> bool:
    """Returns whether these are the local gradients of more than one worker."""
    if axes and is_bound(axes):
        return jax.lax.axis_size(axes) > 1
    return any(len(x.stacked) > 1 for x in find_nodes(grads, is_per_worker_gradient))


def _returns_mean(state: OptState) -> bool:
    """Returns whether a state is that of `compress`, which hands the mean gradient on to an optimizer."""
    return role_of(state) is Role.EXCHANGE


@dataclasses.dataclass(eq=False)
class ShardMapDispatcher:
    """Implements `init` and `update` of `optimizer` by calling `tx`, directly or under `shard_map`."""

    tx: Any
    axis_name: AxisName
    learning_rate: Any
    compresses: bool
    optimizer: Any = None

    def __post_init__(self) -> None:
        self.workers, self._check_descent = axis_tuple(self.axis_name), chain_checks.DescentCheck()
        # Jitted, since shard_map alone would run its operations one by one for a caller outside jit.
        self._init = jax.jit(self._init_on_devices, static_argnums=0, inline=True, keep_unused=True)
        self._call = jax.jit(self._call_on_devices, static_argnums=(0, 1, 2, 3), inline=True)
        # Its results count as fresh gradients, so the next transformation's provenance checks stop here.
        as_source = functools.partial(self._call_on_devices)
        as_source.__name__ = SOURCE  # type: ignore[attr-defined]
        self._call_preprocessor = jax.jit(as_source, static_argnums=(0, 1, 2, 3))

    def init(self, params: Params) -> Any:
        """Checks the parameters and makes the state: one worker's inside `shard_map`, and that of all outside it."""
        if probing_axis.get():  # A preprocessor in the same chain only wants to learn the axis.
            raise AxisFound(self.axis_name)
        params = jax.tree.map(lambda x: x[...] if isinstance(x, jax.Ref) else x, params)
        placement = self._find_placement(params, jax.tree.leaves(params))
        if placement is None:
            # Inside a step or a round these are shards or copies, and the step has checked the parameters.
            are_the_users = not self.optimizer.sharded and not chain_checks.is_traced(params)
            if are_the_users and self.learning_rate is not None:
                diagnostics.warn_if_updates_underflow(params, self.learning_rate)
            return self.tx.init(params)
        if self.workers:
            diagnostics.check_wrappers()
        check_replicated_over_workers(params, self.workers, placement.mesh)
        if not self.optimizer.preprocesses:
            diagnostics.warn_if_updates_underflow(params, self.learning_rate)
            self._check_equal_on_hosts(params)
        state = self._init(placement, params)
        # Outside of the jit, which cannot return the references that Flax's boxes may hold.
        return annotate_state(state, lambda: self._state_layout(placement, params).specs, params)

    def call(
        self, method: str, updates: Grads, state: OptState, params: Params = None, **extra: Unpack[StepArgs]
    ) -> Any:
        """Runs the transformation's `update` or `apply`, after checking for common mistakes in the user's step."""
        if "probe" in extra:  # The look-ahead only asks how far the unsent entries will move the parameters.
            return self._answer(extra["probe"], updates, state), state
        step, returns_mean = extra.pop("in_step", None), _returns_mean(state)
        has_several = _has_several_workers(updates, self.workers)
        if has_several or self.workers:
            chain_checks.check_before_exchange(
                updates, params, self.axis_name, returns_mean, is_local=has_several
            )
        if step is not None:  # make_train_step calls it through wrappers
            return step.run(self.optimizer, self.workers, updates, state, params, extra)
        results, new_state = self._dispatch(method, updates, state, params, extra)
        if method == "update" and self.workers and not self.optimizer.preprocesses:
            # Our own steps compute `nonfinite` from all gradients.
            skips_alone = "nonfinite" not in extra
            results = chain_checks.mark_exchange(updates, results, returns_mean, skips_alone)
        if method == "update" and self.learning_rate is not None:
            results = self._check_descent(results, updates, params, state, new_state)
        return results, new_state

    def _answer(self, probe: Probe, zeros: Grads, state: OptState) -> Grads:
        """Returns the lengths of the pending steps, without communicating."""
        if self.optimizer.pending_steps is None or probe.zeros:
            return zeros
        probe.is_answered = True
        return self.optimizer.pending_steps(zeros, state)

    def _dispatch(self, method: str, updates: Grads, state: OptState, params: Params, extra: StepArgs) -> Any:
        """Unwraps per-worker gradients, and calls the transformation directly or under `shard_map`, as its place needs."""
        if _has_overwritten(updates):
            return self._call_around_overwritten(method, updates, state, params, extra)
        nodes, treedef = jax.tree.flatten(updates, is_leaf=is_per_worker_gradient)
        if is_equinox(params):  # whose leaves without a gradient may be anything
            is_leaf = lambda x: x is None or is_per_worker_gradient(x)  # noqa: E731
            params = jax.tree.map(lambda g, p: None if g is None else p, updates, params, is_leaf=is_leaf)
        is_per_worker = self._are_per_worker(nodes)
        values = [x.stacked for x in nodes] if is_per_worker else nodes
        worker_axes = 1 if is_per_worker else 0
        if params is None:
            placement = self._find_placement(values, values, worker_axes)
        else:
            placement = self._find_placement((params, values), jax.tree.leaves(params))
        if self._saves_bytes and self.workers and jax.process_count() > 1 and self.optimizer.wire:
            shapes = treedef.unflatten(jax.ShapeDtypeStruct(x.shape[worker_axes:], x.dtype) for x in values)
            warn_if_link_wasted(self.optimizer, shapes, self.workers, placement)
        if placement is None:
            return self._call_in_worker(method, updates, state, params, extra)
        grads = treedef.unflatten(values)
        return self._call_on_mesh(placement, method, is_per_worker, grads, state, params, extra)

    @property
    def _saves_bytes(self) -> bool:
        return self.compresses and not self.optimizer.preprocesses

    def _call_in_worker(
        self, method: str, grads: Grads, state: OptState, params: Params, extra: StepArgs
    ) -> Any:
        """Calls the transformation directly, since its axis is bound or it has none."""
        if self._saves_bytes and self.workers:
            diagnostics.check_not_averaged(grads, self.workers)
        elif self._saves_bytes:
            grads = diagnostics.warn_if_multi_device(grads)
        with jax.named_scope(SCOPE):
            results, new_state = getattr(self.tx, method)(grads, state, params, **extra)
        new_state = diagnostics.check_state_may_grow(state, new_state)
        # The arrays are tagged by identities, through which lowering finds mistakes in the rest of the user's step.
        if _returns_mean(state) and _has_several_workers(grads, self.workers):
            results = audit_exchange(jax.tree.leaves(grads), results, is_per_worker=False, returns_mean=True)
        return results, diagnostics.refuse_if_state_unmapped(new_state, self.workers)

    def _call_on_mesh(
        self,
        placement: Placement,
        method: str,
        is_per_worker: bool,
        grads: Grads,
        state: OptState,
        params: Params,
        extra: StepArgs,
    ) -> Any:
        """Enters `shard_map` from a user's step. If `is_per_worker`, the gradients have a leading worker axis."""
        sizes = placement.mesh.shape
        if self._saves_bytes and not is_per_worker and any(sizes[a] > 1 for a in self.workers or sizes):
            diagnostics.warn_already_summed(self.axis_name or "data")
        check_replicated_over_workers(params, self.workers, placement.mesh)
        scalars = {name: x for name, x in extra.items() if name in ("value", "nonfinite")}
        run = self._call_preprocessor if self.optimizer.preprocesses else self._call
        with jax.named_scope(SCOPE):
            results, new_state = run(
                placement, method, is_per_worker, extra.get("level"), grads, state, params, scalars
            )
        new_state = diagnostics.check_state_may_grow(state, new_state)
        if is_per_worker and self.optimizer.preprocesses:
            results = jax.tree.map(lambda x: PerWorkerGradient(x, self.workers), results)
        elif (is_per_worker or _returns_mean(state)) and any(sizes[a] > 1 for a in self.workers):
            results = audit_exchange(jax.tree.leaves(grads), results, is_per_worker, _returns_mean(state))
        return results, new_state

    def _call_around_overwritten(
        self, method: str, updates: Any, state: OptState, params: Params, extra: StepArgs
    ) -> Any:
        """Passes on the new state of fp8 layers, which is the global batch's already, and exchanges zeros in its place."""
        like = find_nodes(updates, is_per_worker_gradient)[0]
        zeros = lambda x: PerWorkerGradient(jnp.zeros((len(like.stacked), *x.shape), x.dtype), like.axes)  # noqa: E731
        results, state = self._dispatch(
            method, updates | {OVERWRITTEN: jax.tree.map(zeros, updates[OVERWRITTEN])}, state, params, extra
        )
        return results | {OVERWRITTEN: updates[OVERWRITTEN]}, state

    def _find_placement(self, arrays: PyTree, leaves: list[Any], lead: int = 0) -> Placement | None:
        """Returns the mesh and shardings for `shard_map`, or None if the transformation can be called directly.

        The mesh is looked for on `arrays`. The shardings are those of `leaves`, after their first `lead` axes.
        """
        if self.workers and is_bound(self.workers):
            return None
        mesh = find_mesh(self.workers, arrays)
        if not self.workers:  # XLA can partition a single worker's update, unless its shardings are Explicit
            has_explicit_sharding = any(isinstance(x, jax.Array) and axes_in(typed_spec(x)) for x in leaves)
            if mesh is None or not has_explicit_sharding or not self.compresses or self.optimizer.sharded:
                return None
        if mesh is None:
            raise diagnostics.missing_mesh_error(self.axis_name)
        if self.optimizer.sharded:
            raise ValueError(
                "scape(..., sharded=True) changes a working copy of the parameters, which needs scape_jax.make_train_step. "
                "In a step of your own leave sharded out, and shard the parameters over other axes of the mesh."
            )
        return Placement.from_leaves(mesh, self.workers, leaves, lead)

    def _are_per_worker(self, nodes: list[Any]) -> bool:
        """Returns whether the gradients are per-worker, and raises ValueError if only some are or their axes differ."""
        distinct_axes = {x.axes if is_per_worker_gradient(x) else None for x in nodes}
        if distinct_axes <= {None}:
            return False
        if None in distinct_axes:
            raise ValueError(
                "only some of the gradients come from scape_jax.value_and_grad. Give the others to another optimizer, by "
                "optax.partition."
            )
        if distinct_axes != {self.workers}:
            axes = (distinct_axes - {self.workers}).pop()
            assert axes
            raise ValueError(
                f"the optimizer's axis_name is {self.axis_name!r}, which differs from that of scape_jax.value_and_grad. "
                f"Build it with axis_name={axes[0] if len(axes) == 1 else axes!r}."
            )
        return True

    def _check_equal_on_hosts(self, params: Params) -> None:
        """Raises ValueError if hosts start from different parameters, since their replicas would never converge."""
        if jax.process_count() == 1 or chain_checks.is_traced(params):
            return
        try:
            mesh = jax.sharding.get_mesh()
        except ValueError:  # inside jit
            return
        if mesh.empty or not self.workers:
            return
        shardings = [getattr(x, "sharding", None) for x in jax.tree.leaves(params)]
        specs = jax.tree.structure(params).unflatten([getattr(s, "spec", PartitionSpec()) for s in shardings])
        check_equal_on_workers(params, mesh, self.axis_name, specs)

    def _state_layout(self, placement: Placement, params: Params) -> StateLayout:
        specs, replica = placement.param_specs(params), placement.replica(params)
        return infer_state_layout(
            self.tx.init, placement.shard_map, params, specs, placement.mesh, self.axis_name, replica
        )

    def _init_on_devices(self, placement: Placement, params: Params) -> Any:
        specs = self._state_layout(placement, params).specs
        init = placement.shard_map(self.tx.init, (placement.param_specs(params),), specs)
        return init(placement.isolate_shardings(params))

    def _call_on_devices(
        self,
        placement: Placement,
        method: str,
        is_per_worker: bool,
        level: Level,
        grads: Grads,
        state: OptState,
        params: Params,
        scalars: dict[str, Any],
    ) -> Any:
        """Runs `tx.update` or `tx.apply` under `shard_map`, and returns its result and the new state.

        If `is_per_worker`, the gradients have a leading worker axis. `level` is the step's stage of the density warm-up, if
        that is known while tracing, and `scalars` are the extra arguments that are arrays.
        """
        params_like = params
        if params is None:
            worker_axes = 1 if is_per_worker else 0
            params_like = jax.tree.map(lambda g: jax.ShapeDtypeStruct(g.shape[worker_axes:], g.dtype), grads)
        layout, replica = self._state_layout(placement, params_like), placement.replica(params_like)
        state, callers_treedef = _conform_state(state, layout, has_loss="value" in scalars)
        # If a worker has several devices, `parts` tells the transformation how the leaves are sharded over them.
        parts = None if replica is None else replica.parts
        stays_per_worker = is_per_worker and self.optimizer.preprocesses

        def on_device(grads: Grads, state: OptState, params: Params, scalars: Any) -> Any:
            grads = jax.tree.map(lambda g: g[0] if is_per_worker else g, grads)
            results, state = getattr(self.tx, method)(
                grads, state, params, level=level, parts=parts, **scalars
            )
            return jax.tree.map(lambda x: x[None] if stays_per_worker else x, results), state

        specs = placement.param_specs(params_like)
        grad_specs = jax.tree.map(
            lambda spec: PartitionSpec(self.workers, *spec) if is_per_worker else spec, specs
        )
        param_specs = None if params is None else specs
        in_specs = grad_specs, layout.specs, param_specs, dict.fromkeys(scalars, PartitionSpec())
        out_specs = grad_specs if stays_per_worker else specs, layout.specs
        grads, params = placement.isolate_shardings((grads, params))
        results, state = placement.shard_map(on_device, in_specs, out_specs)(grads, state, params, scalars)
        if any(placement.mesh.shape[a] > 1 for a in self.workers):
            state = diagnostics.refuse_if_state_replicated(state, self.workers, layout.specs)
        return placement.isolate_shardings(results), callers_treedef.unflatten(jax.tree.leaves(state))


def _conform_state(state: OptState, layout: StateLayout, has_loss: bool) -> tuple[OptState, Any]:
    """Returns the checked state with the layout's buffers and Flax boxes, and the treedef that has the caller's boxes."""
    state = convert_state(state, layout.like)
    skips_spikes = any(s.stats.usual_loss is not None for s in communicating_states(state))
    if skips_spikes and not has_loss:
        raise ValueError("skip_spike needs the loss: call update(grads, state, params, value=loss).")
    leaves, treedef = jax.tree.flatten(state)
    if len(leaves) == len(jax.tree.leaves(layout.like)):  # else the check says what differs
        state = jax.tree.structure(layout.like).unflatten(leaves)
    layout.check(state)
    return state, treedef
