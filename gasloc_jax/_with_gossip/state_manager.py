"""Manages the per-worker state of a step with gossip: it initializes, validates and exchanges it."""

import weakref
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import Structure, find_nodes, is_nnx_object
from _scape_common.adapters.initial_params import copy_aliased_buffers, place_param
from _scape_common.arrays.trees import describe_mismatch
from _scape_common.mesh.replica import make_replica
from _scape_common.typing import Filter, Params, PyTree
from gasloc_jax._checks import check_hyperparams
from gasloc_jax._gossip.diagnostics import UnboundAxis, is_outer_state
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.fragments import Fragments
from gasloc_jax._round.inputs import needs_synchronous_dispatch
from gasloc_jax._round.local_step import LocalStep
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState, WorkerRound
from gasloc_jax._with_gossip import state_args
from gasloc_jax._with_gossip.batch_args import array_spec
from gasloc_jax._with_gossip.state_args import GossipState
from gasloc_jax._with_gossip.worker_axis import WorkerAxisOps, as_array, infer_mesh, inner_spec

# The user's step takes the local steps, and keeps their state.
_NO_STEP = LocalStep(lambda params: (), lambda params, state, batch: (params, state, {}))
_copy = jax.jit(lambda tree: jax.tree.map(jnp.copy, tree))


class StateManager:
    """Holds the structure and shardings that follow from the arguments of `GossipStep.init`.

    Attributes:
      count: the number of these arguments.
      structure, like: their structure, and the ShapeDtypeStructs of one worker's arrays.
      shardings: of the arrays of all workers.
      axes: the workers' axis, and the outer optimizer's `island_axis` if it has one.
      ops: the jitted operations on such arrays.
    """

    def __init__(self, state: Sequence[Any], outer: optax.GradientTransformation, wrt: Filter):
        self.count, (self.structure, leaves) = len(state), state_args.split(state)
        self._names = self.structure.names()
        leaves = list(map(as_array, self._names, leaves))
        _check_inner_optimizer(state)
        check_hyperparams(self.structure.trees(leaves))
        self._holder = next((i for i, x in enumerate(state) if state_args.holds_optimizer(x)), 0)
        self._positions = state_args.find_exchanged_params(state, self.structure, leaves, wrt)
        self._param_indices = jax.tree.leaves(self._positions)
        self._rest_indices = sorted(set(range(len(leaves))) - set(self._param_indices))

        params = self._select_params([jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves])
        self.axes = _infer_axes(outer, params)
        mesh = infer_mesh(leaves, self.axes[0])
        if missing := [a for a in self.axes if a not in mesh.axis_names]:
            raise ValueError(
                f"the outer optimizer must name axes of the mesh, got {missing[0]!r}; the mesh has {mesh.axis_names}. Use "
                "one of these."
            )
        self.ops, self._one_at_a_time = WorkerAxisOps(mesh, self.axes[0]), needs_synchronous_dispatch(mesh)
        self._specs = [
            inner_spec(name, array_spec(x), mesh, self.axes)
            for name, x in zip(self._names, leaves, strict=True)
        ]
        self.shardings = [self.ops.sharding(spec) for spec in self._specs]
        self.like = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(mesh, spec))
            for x, spec in zip(leaves, self._specs, strict=True)
        ]
        replica = None
        if len(mesh.axis_names) > len(self.axes):
            replica = make_replica(params, self._select_params(self._specs), mesh, self.axes)
        extra = optax.with_extra_args_support(outer)
        worker = WorkerRound(_NO_STEP, extra, Fragments(1), 0, "uniform", None, self.axes[1:])
        self._round = Round(worker, mesh, self.axes[0], replica)
        self._last: list[weakref.ref] = []
        self._steps = 0

    def start(self, state: Sequence[Any]) -> tuple[list[Any], GossipState]:
        """Broadcasts the initial state, and returns the arrays of all workers and the gossip state."""
        leaves = list(map(as_array, self._names, state_args.split(state)[1]))
        first = self._round.init(self._select_params(leaves))
        rest = self.ops.broadcast(*([xs[i] for i in self._rest_indices] for xs in (leaves, self._specs)))
        leaves, gossip = self._unpack_round_state(first, rest)
        describe = lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)  # noqa: E731
        self._gossip = jax.tree.map(describe, gossip)
        return leaves, gossip

    def read(
        self, state: Sequence[Any], values: Sequence[Any]
    ) -> tuple[Structure, list[Any], GossipState, int]:
        """Validates a call's state, and returns (structure, donatable arrays, gossip state, steps taken).

        Raises:
          ValueError: they are not what `init` or a call has returned.
        """
        gossip = state_args.get_gossip_state(state[self._holder]) if len(state) == self.count else None
        if gossip is None:
            raise ValueError(
                f"the step's first {self.count} argument(s) must be what step.init or the last call returned, got others. "
                "Write state = step.init(state), and go on with the state that each call returns."
            )
        structure, leaves = state_args.split(state)
        if any(isinstance(x, jax.core.Tracer) for x in (gossip.steps, *values)):
            raise ValueError(
                "a step with gossip must be called outside of jit and scan, since it chooses on the host when to exchange. "
                "It is jitted already: call it as it is. gasloc_jax.make_round compiles whole rounds."
            )
        if structure != self.structure and structure.names() != self._names:
            self._raise_mismatch(
                describe_mismatch(structure.trees(leaves), self.structure.trees(self._global_structs()))
            )
        arrays = [*leaves, *jax.tree.leaves(gossip)]
        if len(arrays) == len(self._last) and all(
            x is last() for x, last in zip(arrays, self._last, strict=True)
        ):
            return structure, leaves, gossip, self._steps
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
        args = structure.write(state, leaves)
        args[self._holder] = state_args.attach_gossip_state(args[self._holder], gossip)
        return args

    def exchange(self, leaves: list[Any], gossip: GossipState) -> tuple[list[Any], GossipState]:
        """Ends a round with the outer step, donating the arrays and the gossip state."""
        self.wait(gossip.steps)
        params, rest = (
            [leaves[i] for i in positions] for positions in (self._param_indices, self._rest_indices)
        )
        params, rest, skipped = self.ops.reset_nonfinite(
            params, rest, jax.tree.leaves(gossip.anchor), gossip.skipped
        )
        self.wait(skipped)
        params = jax.tree.structure(self._positions).unflatten(params)
        state = RoundState(params, gossip.anchor, (), gossip.outer, None, gossip.round, gossip.steps, skipped)
        return self._unpack_round_state(self._round.exchange(state), rest)

    def check_specs(self, jit_specs: Sequence[PartitionSpec | None]) -> None:
        """Raises ValueError if the step's own `jit` declares another sharding for a state array than it has."""
        for name, spec, expected in zip(self._names, jit_specs, self._specs, strict=True):
            allowed = expected, PartitionSpec()
            if spec is not None and inner_spec(name, spec, self.ops.mesh, self.axes) not in allowed:
                raise ValueError(
                    f"the state must be sharded as the step's jit expects, got argument {name!r} as {expected} and not "
                    f"{spec}. Place it by jax.device_put before step.init."
                )

    def wait(self, arrays: PyTree) -> None:
        """Blocks on the arrays if programs must not be dispatched ahead."""
        if self._one_at_a_time:
            jax.block_until_ready(arrays)

    def _select_params(self, leaves: Sequence[Any]) -> Any:
        return jax.tree.map(lambda i: leaves[i], self._positions)

    def _unpack_round_state(self, state: RoundState, rest: list[Any]) -> tuple[list[Any], GossipState]:
        """Converts a `RoundState` to (flat state arrays, gossip state) for the start of the next round."""
        found = dict(
            zip(
                (*self._param_indices, *self._rest_indices),
                (*jax.tree.leaves(state.params), *rest),
                strict=True,
            )
        )
        gossip = GossipState(None, _copy(state.params), state.outer, state.round, state.steps, state.skipped)
        return [found[i] for i in range(len(found))], gossip

    def _global_structs(self) -> list[jax.ShapeDtypeStruct]:
        return [jax.ShapeDtypeStruct((self.ops.num_workers, *x.shape), x.dtype) for x in self.like]

    def _ensure_worker_axis(self, i: int, x: Any) -> jax.Array:
        """Returns state array `i` with a worker axis, broadcasting values that the user has reset, such as a metric."""
        shape, expected = np.shape(x), self.like[i].shape
        if shape == (self.ops.num_workers, *expected):
            return place_param(x, self.shardings[i])
        if shape != expected or i in self._param_indices:
            self._raise_mismatch(
                f"{self._names[i]!r} has shape {shape} and not {(self.ops.num_workers, *expected)}"
            )
        return self.ops.broadcast([as_array(self._names[i], x)], [self._specs[i]])[0]

    def _raise_mismatch(self, differs: str | None) -> None:
        raise ValueError(
            f"a state must be of the model, the optimizers and the {self.ops.num_workers} workers that step.init began "
            f"with, got another one: {differs}. Go on with what the last call returned. For other workers, save step.mean "
            "of each argument, and give these to the new step's init."
        )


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
            "outer must exchange over the workers' axis, got an optimizer without an axis_name. Write "
            'gasloc_jax.gasloc(axis_name="data"), with the axis of your mesh over which the batch is split.'
        )
    return (axis,) if island is None else (axis, island)


def _check_inner_optimizer(state: Sequence[Any]) -> None:
    trees = [getattr(x, "opt_state", None) if is_nnx_object(x) else x for x in state]
    if find_nodes(trees, is_outer_state):
        raise ValueError(
            "the step's own optimizer must be the inner one alone, got one with an outer optimizer of gasloc_jax in it. "
            "Take that out of the chain: with_gossip applies it in every exchange."
        )
