"""Manages the per-worker state of a step with gossip: it initializes, validates and exchanges it.

`leaves` are the arrays of the user's state, with a leading axis of workers, and go by their index. The gossip state has a
slot for each array that may be trained: its anchor, which is its value after the last exchange, and its outer optimizer's
state. A program is one trace of the step. To rebase is to make the current weights the anchors.
"""

import weakref
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import Jaxpr
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import Structure, find_nodes, is_nnx_object
from _scape_common.adapters.initial_params import copy_aliased_buffers, place_param
from _scape_common.arrays.trees import describe_mismatch
from _scape_common.mesh.replica import make_replica
from _scape_common.messages import list_names
from _scape_common.typing import Filter, Params, PyTree
from gasloc_jax._checks import check_hyperparams, warn_if_low_precision
from gasloc_jax._gossip.diagnostics import UnboundAxis, is_outer_state
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.inputs import needs_synchronous_dispatch
from gasloc_jax._round.local_step import LocalStep
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState, WorkerRound
from gasloc_jax._with_gossip import state_args
from gasloc_jax._with_gossip.batch_args import array_spec, placement
from gasloc_jax._with_gossip.dataflow import Roles, find_roles
from gasloc_jax._with_gossip.exchange import Exchange, clear_residuals, copy
from gasloc_jax._with_gossip.selection import Selection, ask, select
from gasloc_jax._with_gossip.slots import Slots
from gasloc_jax._with_gossip.state_args import GossipState
from gasloc_jax._with_gossip.worker_axis import WorkerAxisOps, as_array, infer_mesh, inner_spec

_SHOWN = 6  # paths in a line of a printed step
# The user's step takes the local steps, and keeps their state.
_NO_STEP = LocalStep(lambda params: (), lambda params, state, batch: (params, state, {}))


class StateManager:
    """Holds the structure and shardings that follow from the arguments of `GossipStep.init`.

    Attributes:
      count: the number of these arguments.
      holder: the position of the one that carries the gossip state.
      structure, like: their structure, and the ShapeDtypeStructs of one worker's arrays.
      shardings: of the arrays of all workers.
      axes: the workers' axis, and the outer optimizer's `island_axis` if it has one.
      ops: the jitted operations on such arrays.
    """

    def __init__(self, state: Sequence[Any], step: Any, outer: optax.GradientTransformation, wrt: Filter):
        self.structure, leaves = state_args.split(state, state_args.static_numbers(state, step))
        leaves = list(map(as_array, leaves))
        self.count, self._names = len(state), self.structure.names()
        self._static = dict(self.structure.static)
        _check_inner_optimizer(state)
        check_hyperparams(state_args.array_trees(self.structure, leaves))
        self.holder = state_args.find_holder(state, wrt)
        structs = self.like = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves]
        self._slots, self._is_explicit = Slots(state, self.structure, structs, wrt), wrt is not None
        self.axes = _infer_axes(outer, jax.tree.map(structs.__getitem__, self._slots.tree))
        mesh = infer_mesh(leaves, self.axes[0])
        if missing := [a for a in self.axes if a not in mesh.axis_names]:
            raise ValueError(
                f"the outer optimizer must name axes of the mesh, got {missing[0]!r}; the mesh has {mesh.axis_names}. Use "
                "one of these."
            )
        workers, *island = self.axes
        self.ops = WorkerAxisOps(mesh, workers)
        self._one_at_a_time = needs_synchronous_dispatch(mesh)
        self._worker = WorkerRound(_NO_STEP, optax.with_extra_args_support(outer), inner_axes=tuple(island))
        self._set_specs(list(map(array_spec, leaves)))
        self._was_traced = any(isinstance(x, jax.core.Tracer) for x in leaves)
        self._programs: list[Roles] = []
        self._selection = Selection({}, {}, set())
        self._backups: dict[int, jax.Array] = {}  # of changing local arrays, from the start of the round
        self._last_exchanged: dict[int, int] = {}  # the selection of the last call
        self._last: list[weakref.ref] = []  # the arrays that the last call returned
        self._steps, self.has_exchanged = 0, False

    @property
    def has_stepped(self) -> bool:
        return bool(self._last)

    def start(self, state: Sequence[Any]) -> tuple[list[Any], GossipState]:
        """Broadcasts the initial state, and returns the arrays of all workers and the gossip state."""
        _, given = state_args.split(state, self._static)
        leaves = [as_array(x) for x in given]
        is_abstract = any(isinstance(x, jax.ShapeDtypeStruct) for x in leaves)
        if is_abstract:
            return self._global_structs(), self._gossip
        dtypes = self._slots.dtypes()
        params = jax.tree.map(lambda index: leaves[index].astype(dtypes[index]), self._slots.tree)
        gossip = _gossip_state(self._make_round(self._slots.tree).init(params))
        return self.ops.broadcast(leaves, self._specs), gossip

    def _set_specs(self, specs: Sequence[PartitionSpec]) -> None:
        """Sets the shardings and abstract types of the state, given how one worker's arrays are sharded."""
        mesh, dtypes = self.ops.mesh, self._slots.dtypes()
        named_specs = zip(self._names, specs, strict=True)
        self._specs = [inner_spec(name, spec, mesh, self.axes) for name, spec in named_specs]
        self.shardings = [self.ops.sharding(spec) for spec in self._specs]  # with the axis of workers
        # The types of one worker's arrays.
        self.like = [
            x.update(sharding=NamedSharding(mesh, s)) for x, s in zip(self.like, self._specs, strict=True)
        ]
        # The gossip state follows from the exchanged ones among them, whose indices are the leaves of the slots' tree.
        params = jax.tree.map(lambda i: self.like[i].update(dtype=dtypes[i]), self._slots.tree)
        self._gossip = _gossip_state(self._make_round(self._slots.tree).abstract_state(params))

    def find_roles(self, jaxpr: Jaxpr, first: int) -> Roles:
        """Analyzes a trace of the step whose state begins at its argument `first`."""
        return find_roles(jaxpr, first, self.like, self._slots.floats)

    def forget_programs(self) -> None:
        """Starts the selection again, since the programs so far had their results in the wrong order."""
        self._programs = []

    def add_program(self, roles: Roles, has_flags: bool) -> None:
        """Selects what to exchange, given what one more program of the step does.

        Raises:
          AmbiguousStep: the step needs a `wrt`.
        """
        slots, programs = self._slots, [*self._programs, roles]
        selection = select(slots, programs, self._is_explicit, has_flags, self._selection)
        if selection.exchanged != self._selection.exchanged:
            positions = jax.tree.map(selection.exchanged.get, slots.tree)
            dtypes = slots.dtypes()
            # `start` has warned of the arrays whose slots have their own dtype.
            widened = [
                array for slot, array in selection.exchanged.items() if self.like[slot].dtype != dtypes[slot]
            ]
            warn_if_low_precision({self._names[i]: self.like[i] for i in widened})
            try:
                self._exchange = Exchange(positions, self._make_round, self.like, self._gossip)
            except LookupError:
                problem = "this outer optimizer cannot leave out untrained arrays by itself"
                ask(slots, problem, selection.exchanged.values())
        self._programs, self._selection = programs, selection

    def consensus_distance(self, leaves: list[Any], gossip: GossipState) -> jax.Array:
        return self._exchange.consensus_distance(leaves, gossip)

    def describe(self) -> list[str]:
        """Returns a line each for the arrays that are exchanged, cast from those, and local, and one with the bytes."""
        exchanged, cast = set(self._selection.exchanged.values()), set(self._selection.copies)
        by_role = {"exchanged": exchanged, "cast": cast, "local": self._slots.floats - exchanged - cast}
        lines = []
        for role, indices in by_role.items():
            if not indices:
                continue
            paths, entries = self._slots.paths(indices), sum(self.like[i].size for i in indices)
            lines.append(f"{role}: {entries:,} entries in {list_names(paths, _SHOWN)}")
        if sent := self._exchange.wire_bytes(self.like):
            lines.append(f"a worker sends {sent:,} bytes in an exchange")
        return lines

    def read(
        self, state: Sequence[Any], values: Sequence[Any]
    ) -> tuple[Structure, list[Any], GossipState, int]:
        """Validates a call's state, and returns (structure, donatable arrays, gossip state, steps taken).

        Raises:
          ValueError: they are not what `init` or a call has returned.
        """
        gossip = state_args.get_gossip_state(state[self.holder]) if len(state) == self.count else None
        if gossip is None:
            raise ValueError(
                f"the step's first {self.count} argument(s) are not what step.init or the last call returned. Write state "
                "= step.init(state), and go on with the state that each call returns."
            )
        structure, leaves = state_args.split(state, self._static)
        if any(isinstance(x, jax.core.Tracer) for x in (gossip.steps, *values)):
            raise ValueError(
                "a step with gossip must be called outside of jit and scan, since it chooses on the host when to exchange. "
                "It is jitted already: call it as it is. gasloc_jax.make_round compiles whole rounds."
            )
        if structure != self.structure and structure.names() != self._names:
            wanted = state_args.array_trees(self.structure, self._global_structs())
            self._raise_mismatch(describe_mismatch(state_args.array_trees(structure, leaves), wanted))
        # What the last call returned needs no further check, and no wait for its step count.
        if all(self._is_last(i, x) for i, x in enumerate([*leaves, *jax.tree.leaves(gossip)])):
            return structure, leaves, gossip, self._steps
        # A tracer does not show how it is sharded over Auto axes, but a restored array does.
        if self._was_traced:
            self._was_traced = False
            pairs = zip(leaves, self._specs, strict=True)
            self._set_specs(
                [PartitionSpec(*array_spec(x)[1:]) if placement(x) else spec for x, spec in pairs]
            )
        if differs := describe_mismatch(gossip, self._gossip):
            self._raise_mismatch(differs)
        leaves = [self._ensure_worker_axis(i, x) for i, x in enumerate(leaves)]
        gossip = jax.tree.map(lambda x, like: place_param(x, like.sharding), gossip, self._gossip)
        leaves, gossip = copy_aliased_buffers((leaves, gossip), values)
        return structure, leaves, gossip, int(np.asarray(gossip.steps.addressable_data(0))[0])

    def remember(self, leaves: list[Any], gossip: GossipState, steps: int) -> None:
        """Notes the state that a call returns. If the next call gets it, nothing is checked, and no count is waited for."""
        self._last, self._steps = [weakref.ref(x) for x in (*leaves, *jax.tree.leaves(gossip))], steps

    def write_back(
        self, state: Sequence[Any], structure: Structure, leaves: list[Any], gossip: GossipState
    ) -> list[Any]:
        """Writes the arrays and the gossip state back into the step's arguments."""
        return state_args.write(state, structure, leaves, self.holder, gossip)

    def before_step(
        self, leaves: list[Any], gossip: GossipState, steps: int, starts_round: bool
    ) -> GossipState:
        """Backs up the local state for a dropped round, and makes weights that the user has replaced the anchor."""
        self.wait(gossip.steps)
        is_restored = steps != self._steps
        if starts_round or is_restored:
            self._backups = {}
        if missing := (self._selection.changing & self._slots.restorable) - self._backups.keys():
            # A checkpoint from the middle of a round has no backups, and a worker in it may have diverged already.
            back_up = copy if starts_round else _repair_from_peers
            self._backups |= back_up({i: leaves[i] for i in missing})
            self.wait(self._backups)
        exchanged = self._selection.exchanged
        before, self._last_exchanged = self._last_exchanged or exchanged, exchanged
        if exchanged != before:  # The residuals' buckets would now hold other arrays.
            gossip = clear_residuals(gossip)
        if steps == 0 and len(exchanged) < len(self._slots.indices):
            # Weights that were restored after `init` may stay frozen until another process resumes the run.
            positions = jax.tree.map(lambda i: exchanged.get(i, i), self._slots.tree)
            gossip = Exchange(positions, self._make_round, self.like, self._gossip).rebase(leaves, gossip)
        elif starts_round and not all(self._is_last(i, leaves[i]) for i in self._exchange.indices):
            gossip = self._exchange.rebase(leaves, gossip)  # The user has replaced some weights.
        elif unfrozen := {i for slot, i in exchanged.items() if before.get(slot) != i}:
            gossip = self._exchange.rebase(leaves, gossip, unfrozen)  # Their anchors are out of date.
        self.wait(gossip)
        return gossip

    def origins(self, structure: Structure, leaves: list[Any]) -> tuple[int, ...] | None:
        """Returns for each state argument the position at which the last call returned it, if they are all from there."""
        arrays = [jax.tree.leaves(tree) for tree in structure.index_trees()]

        def is_from(new: list[int], old: list[int]) -> bool:
            pairs = zip(new, old, strict=True)
            return len(new) == len(old) and all(self._is_last(j, leaves[i]) for i, j in pairs)

        def origin(position: int) -> int:
            candidates = [position, *range(len(arrays))]  # its own first
            return next((q for q in candidates if is_from(arrays[position], arrays[q])), position)

        positions = [origin(position) for position in range(len(arrays))]
        return tuple(positions) if len(set(positions)) == len(positions) else None

    def exchange(self, leaves: list[Any], gossip: GossipState) -> tuple[list[Any], GossipState]:
        """Ends a round with the outer step, donating the arrays and the gossip state."""
        self.wait(gossip.steps)
        self.has_exchanged = True
        trained, local = self._exchange.indices, sorted(self._selection.changing)
        # A worker whose weights are not finite first returns to its anchors, and to the backups that it has.
        params, local_state, skipped = self.ops.reset_nonfinite(
            [leaves[i] for i in trained],
            [leaves[i] for i in local],
            jax.tree.leaves(self._exchange.read(leaves, gossip).anchor),
            gossip.skipped,
            [self._backups.pop(i, None) for i in local],
        )
        self.wait(skipped)
        after_reset = dict(zip([*trained, *local], [*params, *local_state], strict=True))
        leaves = [after_reset.get(i, x) for i, x in enumerate(leaves)]
        leaves, gossip = self._exchange(leaves, gossip._replace(skipped=skipped))
        for i, master in self._selection.copies.items():
            leaves[i] = place_param(leaves[master].astype(self.like[i].dtype, copy=True), self.shardings[i])
        return leaves, gossip

    def check_specs(self, jit_specs: Sequence[PartitionSpec | None]) -> None:
        """Raises ValueError if the step's own `jit` declares another sharding for a state array than it has."""
        for name, spec, expected in zip(self._names, jit_specs, self._specs, strict=True):
            allowed = expected, PartitionSpec()
            if spec is not None and inner_spec(name, spec, self.ops.mesh, self.axes) not in allowed:
                raise ValueError(
                    f"the step's jit expects argument {name!r} to be sharded as {spec}, but it is sharded as {expected}. "
                    "Place it by jax.device_put before step.init."
                )

    def wait(self, arrays: PyTree) -> None:
        """Blocks on the arrays if programs must not be dispatched ahead."""
        if self._one_at_a_time:
            jax.block_until_ready(arrays)

    def _is_last(self, i: int, x: Any) -> bool:
        return i < len(self._last) and self._last[i]() is x

    def _make_round(self, positions: PyTree) -> Round:
        params, specs = (jax.tree.map(x.__getitem__, positions) for x in (self.like, self._specs))
        mesh = self.ops.mesh
        has_model_axes = len(mesh.axis_names) > len(self.axes)
        replica = make_replica(params, specs, mesh, self.axes) if has_model_axes else None
        return Round(self._worker, mesh, self.axes[0], replica)

    def _global_structs(self) -> list[jax.ShapeDtypeStruct]:
        pairs = zip(self.like, self.shardings, strict=True)
        return [x.update(shape=(self.ops.num_workers, *x.shape), sharding=sharding) for x, sharding in pairs]

    def _ensure_worker_axis(self, i: int, x: Any) -> jax.Array:
        """Returns state array `i` with a worker axis, broadcasting values that the user has reset, such as a metric."""
        shape, expected = np.shape(x), self.like[i].shape
        if shape == (self.ops.num_workers, *expected):
            return place_param(x, self.shardings[i])
        if shape != expected or i in self._slots.indices:
            self._raise_mismatch(
                f"{self._names[i]!r} has shape {shape} and not {(self.ops.num_workers, *expected)}"
            )
        return self.ops.broadcast([as_array(x)], [self._specs[i]])[0]

    def _raise_mismatch(self, differs: str | None) -> None:
        legacy = " For a state from version 0.3 or earlier, see the changelog of 0.4."
        raise ValueError(
            f"the state does not fit the model, the optimizers and the {self.ops.num_workers} workers that step.init began "
            f"with: {differs}. Pass the state that the last call returned. To change the number of workers, give step.mean "
            f"of each argument to the new step's init.{'' if self._slots.is_first_model else legacy}"
        )


def _gossip_state(first: RoundState) -> GossipState:
    return GossipState(None, first.params, first.outer, first.round, first.steps, first.skipped)


@jax.jit
def _repair_from_peers(tree: PyTree) -> Any:
    """Replaces the non-finite entries of arrays (W, ...) by the mean of the other workers, in one all-reduce."""

    def repair(x: jax.Array) -> jax.Array:
        is_finite = jnp.isfinite(x)
        count = is_finite.sum(0, keepdims=True)
        mean = jnp.where(is_finite, x, 0).sum(0, keepdims=True) / count
        return jnp.where(is_finite | (count == 0), x, jnp.zeros_like(x) + mean)

    return jax.tree.map(repair, tree)


def _infer_axes(outer: Any, params: Params) -> tuple[str, ...]:
    """Returns an outer optimizer's worker axis and any island axis, probing its `init` if optax has wrapped it."""
    axis, island = None, None
    if isinstance(outer, OuterOptimizer):
        axis, island = outer.axis_name, outer.island_axis
    else:
        try:
            with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):
                jax.eval_shape(outer.init, params)
        except UnboundAxis as error:
            axis = error.axis_name
    if axis is None:
        raise ValueError(
            "the outer optimizer has no axis_name, so it would exchange nothing. Write "
            'gasloc_jax.gasloc(axis_name="data"), with the axis of your mesh over which the batch is split.'
        )
    return (axis,) if island is None else (axis, island)


def _check_inner_optimizer(state: Sequence[Any]) -> None:
    trees = [getattr(x, "opt_state", None) if is_nnx_object(x) else x for x in state]
    if find_nodes(trees, is_outer_state):
        raise ValueError(
            "the step's own optimizer contains an outer optimizer of gasloc_jax. Take that out of the chain: with_gossip "
            "applies it in every exchange."
        )
