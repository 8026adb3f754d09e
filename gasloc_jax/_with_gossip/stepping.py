"""The state of a loop of single steps on its workers: its start, the checks of every call, and the exchange by a `Round`."""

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
from gasloc_jax._checks import check_hyperparams
from gasloc_jax._gossip.chained import UnboundAxis, is_outer_state
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.fragments import Fragments
from gasloc_jax._round.inputs import runs_one_at_a_time
from gasloc_jax._round.local_step import LocalStep
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState, WorkerRound
from gasloc_jax._with_gossip import carried as _carried
from gasloc_jax._with_gossip.carried import GossipState
from gasloc_jax._with_gossip.given import spec_of
from gasloc_jax._with_gossip.spread import Spread, as_array, inner_spec, mesh_of

# The user's step takes the local steps, and keeps their state.
_NO_STEP = LocalStep(lambda params: (), lambda params, state, batch: (params, state, {}))
_copy = jax.jit(lambda tree: jax.tree.map(jnp.copy, tree))


class Stepping:
    """All that follows from the arguments of `GossipStep.init`. Nothing is compiled before `start`.

    Attributes:
      count: the number of these arguments.
      form, like: their form, and the ShapeDtypeStructs of one worker's arrays.
      shardings: of the arrays of all workers.
      axes: the workers' axis, and the outer optimizer's `island_axis` if it has one.
      spread: the programs on such arrays.
    """

    def __init__(self, state: Sequence[Any], outer: optax.GradientTransformation, wrt: Any):
        self.count, (self.form, leaves) = len(state), _carried.split(state)
        self._names = self.form.names()
        leaves = list(map(as_array, self._names, leaves))
        _check_inner_optimizer(state)
        check_hyperparams(self.form.trees(leaves))
        self._holder = next((i for i, x in enumerate(state) if _carried.holds_optimizer(x)), 0)
        self._positions = _carried.exchanged(state, self.form, leaves, wrt)
        self._of_params = jax.tree.leaves(self._positions)
        self._of_rest = sorted(set(range(len(leaves))) - set(self._of_params))

        params = self._params([jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves])
        self.axes = _axes_of(outer, params)
        mesh = mesh_of(leaves, self.axes[0])
        if missing := [a for a in self.axes if a not in mesh.axis_names]:
            raise ValueError(
                f"the outer optimizer must name axes of the mesh, got {missing[0]!r}; the mesh has {mesh.axis_names}. Use "
                "one of these."
            )
        self.spread, self._one_at_a_time = Spread(mesh, self.axes[0]), runs_one_at_a_time(mesh)
        self._specs = [
            inner_spec(name, spec_of(x), mesh, self.axes) for name, x in zip(self._names, leaves, strict=True)
        ]
        self.shardings = [self.spread.sharding(spec) for spec in self._specs]
        self.like = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(mesh, spec))
            for x, spec in zip(leaves, self._specs, strict=True)
        ]
        replica = None
        if len(mesh.axis_names) > len(self.axes):
            replica = make_replica(params, self._params(self._specs), mesh, self.axes)
        extra = optax.with_extra_args_support(outer)
        worker = WorkerRound(_NO_STEP, extra, Fragments(1), 0, "uniform", None, self.axes[1:])
        self._round = Round(worker, mesh, self.axes[0], replica)
        self._last: list[weakref.ref] = []
        self._steps = 0

    def start(self, state: Sequence[Any]) -> tuple[list[Any], GossipState]:
        """(the arrays of all workers, the gossip's state) at the start."""
        leaves = list(map(as_array, self._names, _carried.split(state)[1]))
        first = self._round.init(self._params(leaves))
        rest = self.spread.to_all(*([xs[i] for i in self._of_rest] for xs in (leaves, self._specs)))
        leaves, gossip = self._after(first, rest)
        describe = lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)  # noqa: E731
        self._gossip = jax.tree.map(describe, gossip)
        return leaves, gossip

    def read(
        self, state: Sequence[Any], values: Sequence[Any]
    ) -> tuple[Structure, list[Any], GossipState, int]:
        """(form, arrays, gossip's state, steps taken) of a call's first arguments, on their devices and fit to be donated.

        Raises:
          ValueError: they are not what `init` or a call has returned.
        """
        gossip = _carried.gossip_of(state[self._holder]) if len(state) == self.count else None
        if gossip is None:
            raise ValueError(
                f"the step's first {self.count} argument(s) must be what step.init or the last call returned, got others. "
                "Write state = step.init(state), and go on with the state that each call returns."
            )
        form, leaves = _carried.split(state)
        if any(isinstance(x, jax.core.Tracer) for x in (gossip.steps, *values)):
            raise ValueError(
                "a step with gossip must be called outside of jit and scan, since it chooses on the host when to exchange. "
                "It is jitted already: call it as it is. gasloc_jax.make_round compiles whole rounds."
            )
        if form != self.form and form.names() != self._names:
            self._refuse(describe_mismatch(form.trees(leaves), self.form.trees(self._of_all())))
        arrays = [*leaves, *jax.tree.leaves(gossip)]
        if len(arrays) == len(self._last) and all(
            x is last() for x, last in zip(arrays, self._last, strict=True)
        ):
            return form, leaves, gossip, self._steps
        if differs := describe_mismatch(gossip, self._gossip):
            self._refuse(differs)
        leaves = [self._fitted(i, x) for i, x in enumerate(leaves)]
        gossip = jax.tree.map(lambda x, like: place_param(x, like.sharding), gossip, self._gossip)
        leaves, gossip = copy_aliased_buffers((leaves, gossip), values)
        return form, leaves, gossip, int(np.asarray(gossip.steps.addressable_data(0))[0])

    def remember(self, leaves: list[Any], gossip: GossipState, steps: int) -> None:
        """Notes the state that a call returns. If the next call gets it, nothing is checked, and no count is waited for."""
        self._last, self._steps = [weakref.ref(x) for x in (*leaves, *jax.tree.leaves(gossip))], steps

    def written(
        self, state: Sequence[Any], form: Structure, leaves: list[Any], gossip: GossipState
    ) -> list[Any]:
        """The arguments with these arrays."""
        args = form.write(state, leaves)
        args[self._holder] = _carried.holding(args[self._holder], gossip)
        return args

    def exchange(self, leaves: list[Any], gossip: GossipState) -> tuple[list[Any], GossipState]:
        """The end of a round. Arrays and state are donated."""
        self.wait(gossip.steps)
        params, rest = ([leaves[i] for i in positions] for positions in (self._of_params, self._of_rest))
        params, rest, skipped = self.spread.sound(
            params, rest, jax.tree.leaves(gossip.anchor), gossip.skipped
        )
        self.wait(skipped)
        params = jax.tree.structure(self._positions).unflatten(params)
        state = RoundState(params, gossip.anchor, (), gossip.outer, None, gossip.round, gossip.steps, skipped)
        return self._after(self._round.exchange(state), rest)

    def check_specs(self, of_jit: Sequence[PartitionSpec | None]) -> None:
        """Raises ValueError if the step's own jit would split an array of the state in another way than it lies."""
        for name, spec, own in zip(self._names, of_jit, self._specs, strict=True):
            allowed = own, PartitionSpec()
            if spec is not None and inner_spec(name, spec, self.spread.mesh, self.axes) not in allowed:
                raise ValueError(
                    f"the state must lie as the step's jit wants it, got argument {name!r} as {own} and not {spec}. Place "
                    "it by jax.device_put before step.init."
                )

    def wait(self, arrays: Any) -> None:
        """Waits for them where programs must not be dispatched ahead."""
        if self._one_at_a_time:
            jax.block_until_ready(arrays)

    def _params(self, leaves: Sequence[Any]) -> Any:
        return jax.tree.map(lambda i: leaves[i], self._positions)

    def _after(self, state: RoundState, rest: list[Any]) -> tuple[list[Any], GossipState]:
        """(arrays, gossip's state) at the start of a round."""
        found = dict(
            zip((*self._of_params, *self._of_rest), (*jax.tree.leaves(state.params), *rest), strict=True)
        )
        gossip = GossipState(None, _copy(state.params), state.outer, state.round, state.steps, state.skipped)
        return [found[i] for i in range(len(found))], gossip

    def _of_all(self) -> list[jax.ShapeDtypeStruct]:
        return [jax.ShapeDtypeStruct((self.spread.num_workers, *x.shape), x.dtype) for x in self.like]

    def _fitted(self, i: int, x: Any) -> jax.Array:
        """Array i of all workers. What the user has set anew, such as a rate or a metric, goes to each of them."""
        shape, own = np.shape(x), self.like[i].shape
        if shape == (self.spread.num_workers, *own):
            return place_param(x, self.shardings[i])
        if shape != own or i in self._of_params:
            self._refuse(f"{self._names[i]!r} has shape {shape} and not {(self.spread.num_workers, *own)}")
        return self.spread.to_all([as_array(self._names[i], x)], [self._specs[i]])[0]

    def _refuse(self, differs: str | None) -> None:
        raise ValueError(
            f"a state must be of the model, the optimizers and the {self.spread.num_workers} workers that step.init began "
            f"with, got another one: {differs}. Go on with what the last call returned. For other workers, save step.mean "
            "of each argument, and give these to the new step's init."
        )


def _axes_of(outer: Any, params: Any) -> tuple[str, ...]:
    """The workers' axis of an outer optimizer, and its island's. Where optax hides it, its `init` asks for the first."""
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
