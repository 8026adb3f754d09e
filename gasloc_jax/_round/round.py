"""Defines `Round`, through which users run rounds on all workers (arXiv 2606.11081).

Everything that a worker owns is a global array with a leading axis W, sharded over the workers' axis.
"""

import numbers
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.initial_params import (
    check_initial_params,
    check_same_batch,
    copy_aliased_buffers,
    place_host_array,
    place_param,
)
from _scape_common.adapters.model_state import unwrap_keys
from _scape_common.adapters.partition import Rest, partition_model
from _scape_common.checks import check_one_of
from _scape_common.mesh.replica import Replica, count_messages, is_spec
from _scape_common.mesh.shared_mesh import Workers, device_mesh
from _scape_common.typing import Batch, Params
from gasloc_jax._checks import check_floating, check_hyperparams, warn_if_low_precision
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._outer.stability import check_wrapped
from gasloc_jax._round.inputs import check_batches, needs_synchronous_dispatch, resolve_local_steps
from gasloc_jax._round.jit_round import RoundBuilder
from gasloc_jax._round.layout import Layout
from gasloc_jax._round.payload_check import PayloadCheck
from gasloc_jax._round.rebase import EditTracker
from gasloc_jax._round.reductions import Reductions
from gasloc_jax._round.resize import resize_round_state
from gasloc_jax._round.state_checks import StateChecker, per_worker_structs
from gasloc_jax._round.worker_round import RoundState, WorkerRound


class Round:
    """Runs rounds of local steps and one exchange on all workers. `make_round` creates it.

    Attributes:
      workers: the mesh of the workers.
      mesh: the physical mesh, on which all arrays are placed. It differs only if workers share devices.
    """

    def __init__(self, worker: WorkerRound, mesh: Workers, axis_name: str, replica: Replica | None = None):
        self.worker, self.axis_name, self.replica = worker, axis_name, replica
        self.workers, self.mesh = mesh, device_mesh(mesh)
        self._layout = Layout(mesh, axis_name, worker.inner_axes, worker.fragments.count, replica)
        self.num_workers, self.island_size = self._layout.num_workers, self._layout.island_size
        self._build = RoundBuilder(worker, self._layout)
        self._state_checker = StateChecker(self.num_workers, self._abstract_state)
        self._one_at_a_time = needs_synchronous_dispatch(self.mesh)
        self._edits = EditTracker(worker)
        self._payload_check = PayloadCheck(worker, self.num_workers)
        self._bytes: int | None = None
        self._programs: dict[str, Any] = {}
        self._reductions = Reductions(self._layout, self._one_at_a_time)
        self._placed_steps: dict[tuple[int, ...], jax.Array] = {}

    def init(self, params: Params) -> RoundState:
        """Checks the parameters and makes the state of all workers, each worker's on its own devices.

        Communicates 4 bytes per leaf and device.

        Args:
          params: the model, the same on all processes; its trainable leaves must be floating-point arrays.

        Raises:
          TypeError: a leaf is not floating-point.
          ValueError: workers start from different parameters, a parameter is not finite, the topology is for another
            number of workers, the outer step makes so many diverge, or there are fewer layers than fragments.
        """
        params, rest = partition_model(params, self.worker.local_step.wrt)
        self._check_params(params)
        specs = jax.tree.broadcast(self._layout.model, params, is_leaf=is_spec)
        params = jax.tree.map(lambda x, spec: place_param(x, self._layout.sharding(spec)), params, specs)
        parts = () if self.replica is None else self.replica.axes
        self._state_checker.remember_model(params)
        check_initial_params(params, self.mesh, (self.axis_name,), self._layout.model, parts, finite=True)
        rest = jax.tree.map(lambda x: place_param(x, self._layout.sharding(PartitionSpec())), rest)
        if self.mesh.is_multi_process and jax.tree.leaves(rest):  # keys may be from another seed in each
            check_initial_params(unwrap_keys(rest), self.mesh, (self.axis_name,))
        state = self._build.init(params, rest)
        check_hyperparams(state)
        if hasattr(state.outer, "hyperparams"):
            check_wrapped(self.worker.outer, dict(self.workers.shape))
        warn_if_low_precision(params)
        return self._edits.remember(state)

    def __call__(
        self, state: RoundState, batches: Batch, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """Runs one round. `state` is donated, so use the returned one.

        Args:
          state: as returned by `init` or the previous round. If you replace its `params`, the anchor moves with them.
          batches: a tree of arrays (W, H_max, batch, ...): step i of worker n takes [n, i], an island splits the batch
            axis over its devices. Global jax.Arrays (see `batch_sharding`), or NumPy arrays that every process has in full.
          local_steps: H, or a list of each worker's H_i; all processes must give the same.

        Returns:
          (state, metrics). Metrics are arrays (W,): the means of the step's own metrics over each worker's own steps,
          local_steps, and skipped, 1 where this round's steps were dropped; and wire_bytes, a Python int. Where batches have
          weights, the mean loss is that over all targets of these steps, and `weight` is the sum of their weights.

        Raises:
          ValueError: a state of another number of workers, another model or another optimizer; fewer than 1 local steps,
            more than the batches hold, or not more than the delay; a list of another length than W; batches that do not fit
            workers and islands. All before anything is compiled.
        """
        self._check_half(state, after_first=False)
        if self._would_wait_in_collective(local_steps):
            state, metrics = jax.block_until_ready(self.local(state, batches, local_steps))
            return self.exchange(state), metrics
        batches, steps = self._prepare_inputs(batches, local_steps)
        state = self._edits.rebase(state)
        state, metrics = self._program("round", state)(copy_aliased_buffers(state, batches), batches, steps)
        self._payload_check.after_exchange(state)
        return self._add_wire_bytes((state, metrics))

    def local(
        self, state: RoundState, batches: Batch, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """Runs only the local steps of a round, so that a driver can time them. It takes the round's arguments.

        It comes first without a delay, and second with one. Nothing is communicated between workers.
        """
        self._check_half(state, after_first=self.worker.delay > 0)
        batches, steps = self._prepare_inputs(batches, local_steps)
        state = state if self.worker.delay else self._edits.rebase(state)
        arrival = state.arrival
        state = copy_aliased_buffers(state._replace(arrival=None), (batches, arrival))
        return self._add_wire_bytes(self._program("local", state)(state, batches, steps, arrival))

    def exchange(self, state: RoundState) -> RoundState:
        """Runs only the exchange of a round, as a separate program like `local`."""
        self._check_half(state, after_first=self.worker.delay == 0)
        state = self._edits.rebase(state) if self.worker.delay else state
        anchor = None
        if not self.worker.keeps_anchor:
            state, anchor = state._replace(anchor=None), state.anchor
        state = self._program("exchange", state)(copy_aliased_buffers(state, anchor), anchor)
        self._payload_check.after_exchange(state)
        return self._edits.remember(state)

    def resize(self, state: RoundState, *, drift: Literal["merge", "drop"] = "merge") -> RoundState:
        """Converts a state from a different number of workers to this round's, between two rounds or at a restart.

        The mean over the workers of the parameters stays, to a rounding: workers that join start at it, and the progress of
        those that leave, the last ones, goes to those that stay. See `resize.py` for the other fields.
        Communicates what the arrays' shardings ask for, once.

        Args:
          state: from a round that differs in its mesh only; its arrays may be anywhere on the devices of this mesh.
          drift: "drop" discards what the leaving workers have learned since their last exchange: those that stay keep their
            own parameters, and the mean moves to theirs.

        Raises:
          ValueError: the state stands between the halves of a round or is of another model or optimizer, or `drift` is
            neither.
        """
        check_one_of("drift", drift, ("merge", "drop"))
        like = self._state_checker.check_resizable(state)
        return jax.device_put(
            resize_round_state(state, like, drift), jax.tree.map(lambda x: x.sharding, like)
        )

    def lower(
        self, state: RoundState, batches: Batch, *, platforms: tuple[str, ...] | None = None
    ) -> jax.stages.Lowered:
        """Lowers the round without compiling or running it, so that it can be inspected or compiled elsewhere.

        Args:
          state, batches: of a round, or their ShapeDtypeStructs with shardings; see `abstract_state`, `batch_sharding`.
          platforms: to compile for, such as ("cuda",); None: that of the mesh.

        Raises:
          ValueError: the batches do not fit workers and islands.
        """
        self._state_checker.check(state)
        check_batches(batches, self.num_workers, self.island_size)
        sharding = self._layout.sharding(self._layout.per_worker)
        steps = jax.ShapeDtypeStruct((self.num_workers,), np.int32, sharding=sharding)
        traced = self._build.build_jit("round", state).trace(state, batches, steps)
        return traced.lower(lowering_platforms=platforms)

    def place(self, batches: Batch) -> Any:
        """Shards host arrays over the workers' devices, and leaves jax.Arrays as they are.

        Raises:
          ValueError: they do not fit workers and islands.
        """
        check_batches(batches, self.num_workers, self.island_size)
        sharding = self.batch_sharding
        return jax.tree.map(
            lambda x: x if isinstance(x, jax.Array) else place_host_array(x, sharding), batches
        )

    @property
    def batch_sharding(self) -> NamedSharding:
        """Returns the sharding of the leaves of `batches`, for `jax.make_array_from_process_local_data`."""
        return self._layout.sharding(self._layout.batches)

    def mean_params(self, state: RoundState) -> Any:
        """Returns the replicated mean of the workers' models, which is the one to evaluate or export.

        Leaves that are not floating-point come from worker 0. Communicates one all-reduce of the parameters.
        """
        self._state_checker.check(state)
        return self._reductions.mean(state)

    def worker_params(self, state: RoundState, worker: int) -> Any:
        """Returns one worker's model, replicated on all workers by one all-reduce.

        Raises:
          ValueError: there is no such worker.
        """
        is_whole_number = isinstance(worker, numbers.Integral) and not isinstance(worker, bool)
        if not is_whole_number or not 0 <= worker < self.num_workers:
            raise ValueError(
                f"worker must be in 0..{self.num_workers - 1}, got {worker!r}. Count from 0, in whole numbers."
            )
        self._state_checker.check(state)
        return self._reductions.worker_model(state, worker)

    def consensus_distance(self, state: RoundState) -> jax.Array:
        """Returns sqrt(mean_i |theta^i - mean|^2), the workers' distance from their mean, as a float32 scalar.

        Communicates one all-reduce of the parameters.
        """
        self._state_checker.check(state)
        return self._reductions.distance(state)

    def wire_bytes(self, params: Params) -> int:
        """Returns the bytes that all devices of one worker send in a round.

        Args:
          params: the model or its ShapeDtypeStructs, without the axis W.

        Returns:
          The closed form; 0 for an outer optimizer that is wrapped by optax, since it is then unknown.
        """
        return self._bytes_per_round(partition_model(params, self.worker.local_step.wrt)[0])

    def _bytes_per_round(self, params: Params) -> int:
        if not isinstance(self.worker.outer, OuterOptimizer):
            return 0
        take = lambda tree: self.worker.fragments.take(tree, jnp.int32(0))  # noqa: E731
        devices = 1 if self.replica is None else count_messages(self.replica)
        shard = params if self.replica is None else self.replica.part(params)
        return devices * self.worker.outer.bytes_per_round(jax.eval_shape(take, shard), self.num_workers)

    def specs(self, state: RoundState) -> RoundState:
        """Returns the PartitionSpecs of a state, as a prefix of its pytree."""
        return self._layout.state(state)

    def abstract_state(self, params: Params) -> RoundState:
        """Returns the sharded ShapeDtypeStructs of the state, for restoring a checkpoint without allocating."""
        params, rest = partition_model(params, self.worker.local_step.wrt)
        self._state_checker.remember_model(params)
        return self._abstract_state(params, rest)

    def _abstract_state(self, params: Params, rest: Rest) -> RoundState:
        self._check_params(params)
        like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), params)
        return self._build.abstract_state(like, rest)

    def _would_wait_in_collective(self, local_steps: Any) -> bool:
        """Returns whether a device might wait long for another of its process, which XLA ends by an abort after 60 s.

        With a delay the exchange comes first, so that they reach it together.
        """
        is_uneven = np.ndim(local_steps) > 0 and np.unique(local_steps).size > 1
        return is_uneven and not self.worker.delay and len(self.mesh.local_devices) > 1

    def _program(self, name: Literal["round", "local", "exchange"], state: RoundState) -> Callable:
        if self._one_at_a_time:
            jax.block_until_ready(state.round)
        if name not in self._programs:
            self._programs[name] = self._build.build_jit(name, state)
        return self._programs[name]

    def _add_wire_bytes(self, result: tuple[RoundState, dict]) -> tuple[RoundState, dict[str, Any]]:
        state, metrics = result
        if self._bytes is None:
            self._bytes = self._bytes_per_round(per_worker_structs(state.params))
        return self._edits.remember(state), metrics | {"wire_bytes": self._bytes}

    def _check_params(self, params: Params) -> None:
        check_floating(params)
        self.worker.fragments.check(params)

    def _check_half(self, state: RoundState, after_first: bool) -> None:
        """Raises ValueError unless the state is before, or after, the first half of a round.

        With fragments and no delay a state looks the same in both places.
        """
        self._state_checker.check(state)
        worker = self.worker
        is_after = state.arrival is not None or (state.anchor is not None and not worker.keeps_anchor)
        can_tell = worker.delay or not worker.keeps_anchor
        if can_tell and is_after != after_first:
            first, second = ("exchange", "local") if worker.delay else ("local", "exchange")
            raise ValueError(
                f"the halves of this round are {first} and then {second}, but this state is from "
                f"{'after' if is_after else 'before'} the first. Call each once, in that order."
            )

    def _prepare_inputs(self, batches: Batch, local_steps: Any) -> tuple[Any, jax.Array]:
        """Validates and places a round's inputs, and returns the batches and each worker's step count."""
        steps = resolve_local_steps(
            local_steps,
            num_workers=self.num_workers,
            held=check_batches(batches, self.num_workers, self.island_size),
            delay=self.worker.delay,
            wanted=getattr(self.worker.outer, "local_steps", None),
        )
        check_on_host = getattr(self.worker.local_step.step, "batch_on_host", None)
        if not self._placed_steps:
            check_same_batch(batches, self.mesh)
        batches = self.place(batches if check_on_host is None else check_on_host(batches, steps))
        if steps not in self._placed_steps:
            # Only the last ones are kept: numbers of steps that are adapted may take many values.
            sharding = self._layout.sharding(self._layout.per_worker)
            self._placed_steps = {steps: place_host_array(np.array(steps, np.int32), sharding)}
        return batches, self._placed_steps[steps]
