"""How every optimizer here is called: inside a worker as it is, and from a user's own step by entering shard_map itself."""

import contextvars
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax.sharding import PartitionSpec

from pallas_kernels.workers._mesh.replica import axes_in
from pallas_kernels.workers._mesh.user_mesh import is_bound, mesh_with, typed_spec
from pallas_kernels.workers._models.form import is_equinox
from scape_jax._core.boxes import annotated
from scape_jax._core.chain import Optimizer
from scape_jax._core.density import Level
from scape_jax._core.exchange import communicating_states
from scape_jax._core.own_state import OwnState, own_state
from scape_jax._core.worker_types import AxisName, axes_of
from scape_jax._entry import slips
from scape_jax._entry.own_gradient import SOURCE, OwnGradient, is_own
from scape_jax._entry.placement import Placement, check_whole_in_workers
from scape_jax._entry.preflight import check_equal_on_workers

# Whether `init` is called only to learn an axis_name.
asking = contextvars.ContextVar("asking", default=False)


class Answer(Exception):
    """Carries an optimizer's axis_name out of whatever has wrapped it."""


def entering(
    tx: optax.GradientTransformationExtraArgs,
    axis_name: AxisName,
    learning_rate: Any = None,
    *,
    compresses: bool = True,
    **attributes: Any,
) -> Optimizer:
    """`tx`, which is written for one worker, for wherever it is called. It keeps all that it knows of its exchange.

    Args:
      learning_rate: None for a bare rule.
      compresses: whether it sends fewer bytes than the all-reduce that jit would make.
      **attributes: further ones of `Optimizer`.
    """
    entry = Entry(tx, axis_name, learning_rate, compresses)
    made = Optimizer(entry.init, functools.partial(entry.call, "update"))
    made.__dict__.update(getattr(tx, "__dict__", {}), learning_rate=learning_rate, **attributes)
    if made.apply is not None:
        made.apply = functools.partial(entry.call, "apply")
    entry.made = made
    return made


def _is_traced(tree: Any) -> bool:
    return any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(tree))


@dataclasses.dataclass(eq=False)
class Entry:
    """The calls of `made`, which is `tx` for wherever it is called."""

    tx: Any
    axis_name: AxisName
    learning_rate: Any
    compresses: bool
    made: Any = None

    def __post_init__(self) -> None:
        self.workers = axes_of(self.axis_name)
        # Jitted, since shard_map alone would run its operations one by one for a caller outside jit.
        self._init = jax.jit(self._init_on_devices, static_argnums=0, inline=True, keep_unused=True)
        self._call = jax.jit(self._call_on_devices, static_argnums=(0, 1, 2, 3), inline=True)
        # What it returns counts as fresh gradients, whose origin the next transformation does not search.
        renewing = functools.partial(self._call_on_devices)
        renewing.__name__ = SOURCE  # type: ignore[attr-defined]
        self._call_in_front = jax.jit(renewing, static_argnums=(0, 1, 2, 3))

    def init(self, params: Any) -> Any:
        if asking.get():
            raise Answer(self.axis_name)
        placement = self._placement(params, jax.tree.leaves(params))
        if placement is None:
            # Inside a step or a round these are parts or copies, whose step has looked at the parameters.
            if self.learning_rate is not None and not self.made.sharded and not _is_traced(params):
                slips.check_resolution(params, self.learning_rate)
            return self.tx.init(params)
        if self.workers:
            slips.check_wrappers()
        check_whole_in_workers(params, self.workers, placement.mesh)
        if not self.made.in_front:
            slips.check_resolution(params, self.learning_rate)
            self._check_hosts(params)
        return self._init(placement, params)

    def call(self, method: str, updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        """`update` or `apply`."""
        if (step := extra.pop("in_step", None)) is not None:
            return step.run(self.made, self.workers, updates, state, params, extra)
        if self.workers:
            slips.check_not_behind_compress(self.axis_name)
        nodes, treedef = jax.tree.flatten(updates, is_leaf=is_own)
        if is_equinox(params):  # whose leaves without a gradient may be anything
            is_leaf = lambda x: x is None or is_own(x)  # noqa: E731
            params = jax.tree.map(lambda g, p: None if g is None else p, updates, params, is_leaf=is_leaf)
        own = self._are_own(nodes)
        values = [x.value for x in nodes] if own else nodes
        like = (values, int(own)) if params is None else (jax.tree.leaves(params), 0)
        placement = self._placement((params, values), *like)
        warns = self.compresses and not self.made.in_front
        if placement is None:
            if warns and not self.workers:
                updates = slips.watch_devices(updates)
            elif warns:
                slips.check_not_averaged(updates, self.workers)
            results, state = getattr(self.tx, method)(updates, state, params, **extra)
            return results, slips.watch_own_part(state, self.workers)
        if own:
            slips.check_not_clipped(values)
        elif warns and any(placement.mesh.shape[a] > 1 for a in self.workers or placement.mesh.axis_names):
            slips.warn_summed(self.axis_name or "data")
        check_whole_in_workers(params, self.workers, placement.mesh)
        if "value" not in extra and any(s.stats.usual_loss is not None for s in communicating_states(state)):
            raise ValueError("skip_spike needs the loss: call update(grads, state, params, value=loss).")
        numbers = {name: extra[name] for name in ("value", "nonfinite") if name in extra}
        results, state = (self._call_in_front if self.made.in_front else self._call)(
            placement, method, own, extra.get("level"), treedef.unflatten(values), state, params, numbers
        )
        if own and self.made.in_front:
            results = jax.tree.map(lambda x: OwnGradient(x, self.workers), results)
        return results, state

    def _placement(self, arrays: Any, leaves: list[Any], lead: int = 0) -> Placement | None:
        """Where to run; None for here and now."""
        if self.workers and is_bound(self.workers):
            return None
        mesh = mesh_with(self.workers, arrays)
        if not self.workers:  # one worker, whose rows XLA finds by itself unless types say where they lie
            is_typed = any(isinstance(x, jax.Array) and axes_in(typed_spec(x)) for x in leaves)
            if mesh is None or not is_typed or not self.compresses or self.made.sharded:
                return None
        if mesh is None:
            raise slips.no_mesh(self.axis_name)
        if self.made.sharded:
            raise ValueError(
                "scape(..., sharded=True) changes a working copy of the parameters, which needs scape_jax.make_train_step. "
                "In a step of your own leave sharded out, and shard the parameters over other axes of the mesh."
            )
        return Placement.of(mesh, self.workers, leaves, lead)

    def _are_own(self, nodes: list[Any]) -> bool:
        """Whether the gradients are each worker's own; ValueError if they are for other workers, or only some are."""
        found = {x.axes if is_own(x) else None for x in nodes}
        if found <= {None}:
            return False
        if None in found:
            raise ValueError(
                "all gradients must come from scape_jax.value_and_grad, got some that do not. Give the others to another "
                "optimizer, by optax.partition."
            )
        if found != {self.workers}:
            axes = (found - {self.workers}).pop()
            assert axes
            raise ValueError(
                f"the optimizer must have the axis_name of scape_jax.value_and_grad, got {self.axis_name!r}. Build it with "
                f"axis_name={axes[0] if len(axes) == 1 else axes!r}."
            )
        return True

    def _check_hosts(self, params: Any) -> None:
        """Hosts that begin from different parameters would stay apart for good."""
        if jax.process_count() == 1 or _is_traced(params):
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

    def _own_state(self, placement: Placement, params: Any) -> OwnState:
        specs, replica = placement.param_specs(params), placement.replica(params)
        return own_state(
            self.tx.init, placement.mapped, params, specs, placement.mesh, self.axis_name, replica
        )

    def _init_on_devices(self, placement: Placement, params: Any) -> Any:
        specs = self._own_state(placement, params).specs
        init = placement.mapped(self.tx.init, (placement.param_specs(params),), specs)
        return annotated(init(placement.shielded(params)), specs, params)

    def _call_on_devices(
        self,
        placement: Placement,
        method: str,
        own: bool,
        level: Level,
        grads: Any,
        state: Any,
        params: Any,
        numbers: dict[str, Any],
    ) -> Any:
        like = params
        if params is None:
            like = jax.tree.map(lambda g: jax.ShapeDtypeStruct(g.shape[own:], g.dtype), grads)
        kind = self._own_state(placement, like)
        replica, specs = placement.replica(like), placement.param_specs(like)
        # Inside, the boxes of Flax are those of the parameters again.
        leaves, treedef = jax.tree.flatten(state)
        if len(leaves) == len(jax.tree.leaves(kind.like)):
            state = jax.tree.structure(kind.like).unflatten(leaves)
        kind.check(state)
        step: Callable[..., Any] = functools.partial(
            getattr(self.tx, method), level=level, parts=replica and replica.parts
        )

        stay_own = own and self.made.in_front

        def on_device(grads: Any, state: Any, params: Any, numbers: Any) -> Any:
            results, state = step(jax.tree.map(lambda g: g[0] if own else g, grads), state, params, **numbers)
            return jax.tree.map(lambda x: x[None] if stay_own else x, results), state

        of_grads = jax.tree.map(lambda spec: PartitionSpec(self.workers, *spec) if own else spec, specs)
        of_params = None if params is None else specs
        in_specs = of_grads, kind.specs, of_params, dict.fromkeys(numbers, PartitionSpec())
        grads, params = placement.shielded((grads, params))
        mapped = placement.mapped(on_device, in_specs, (of_grads if stay_own else specs, kind.specs))
        results, state = mapped(grads, state, params, numbers)
        if any(placement.mesh.shape[a] > 1 for a in self.workers):
            state = slips.watch_state(state, self.workers, kind.specs)
        return placement.shielded(results), treedef.unflatten(jax.tree.leaves(state))
