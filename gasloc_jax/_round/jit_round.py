"""Jits a round for all workers, with its local and exchange halves under `shard_map` together or separately.

The number of local steps differs between workers (a loop with a trip count of its own on each), and the graph of a round is
chosen on the device: one compile serves the whole run.

The anchor is the last outer step's result. With a delay, the arrival is what the exchange adds to the parameters after
the first local steps. An island is the devices of one worker, and on a `SharedMesh` several workers share a device.
"""

from collections.abc import Callable
from typing import Any, Literal

import jax
from jax import lax
from jax.sharding import PartitionSpec

from _scape_common.adapters.model_state import per_worker_keys
from _scape_common.adapters.partition import Rest
from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.collectives.latency_hiding import jit_hiding_latency
from _scape_common.memory.host_memory import HOST
from _scape_common.mesh.axis import assume_replicated
from _scape_common.mesh.replica import is_spec, unused_axes
from _scape_common.mesh.shared_mesh import SharedMesh, device_mesh, result_sharding
from _scape_common.typing import Batch, OptState, Params, PyTree, Shaped
from gasloc_jax._checks import reads_loss
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.layout import Layout
from gasloc_jax._round.preflight import check_collectives
from gasloc_jax._round.worker_round import RoundState, WorkerRound


class RoundBuilder:
    """Builds the jitted programs of a `WorkerRound` on one mesh."""

    def __init__(self, worker: WorkerRound, layout: Layout):
        self._worker, self._layout = worker, layout

    def init(self, params: Params, rest: Rest) -> RoundState:
        """Creates the initial state, with each worker's on its devices."""
        init, _ = self._make_init(params, rest)
        state = jax.jit(init)(params, rest)
        return state._replace(outer=self._move_offloaded(state.outer, jax.memory.Space.Host))

    def abstract_state(self, params: Params, rest: Rest) -> RoundState:
        """Returns the sharded ShapeDtypeStructs of a state, without allocating."""
        init, specs = self._make_init(params, rest)

        def place(spec: PartitionSpec, part: PyTree) -> Any:
            sharding = result_sharding(self._layout.mesh, spec)
            return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), part)

        def offload(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            sharding = x.sharding.with_memory_kind(HOST) if self._is_offloaded(x) else x.sharding
            return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

        state = jax.tree.map(place, specs, jax.eval_shape(init, params, rest), is_leaf=is_spec)
        return state._replace(outer=jax.tree.map(offload, state.outer))

    def build_jit(self, name: Literal["round", "local", "exchange"], state: RoundState) -> Any:
        """Returns the jitted round, or one of its halves, for states like this one.

        round: (state, batches, steps) -> (state, metrics)
        local: (state without arrival, batches, steps, arrival) -> (state, metrics)
        exchange: (state, anchor) -> state; the state has no anchor where workers keep none between rounds.

        Only what turns into an output is in the state, which is donated.
        """
        layout, worker, specs = self._layout, self._worker, self._layout.state(state)
        fn: Callable
        # Otherwise the two halves fit into one shard_map.
        halves_differ = layout.replica is not None or worker.offload or isinstance(layout.mesh, SharedMesh)
        if name == "round" and not halves_differ:
            arguments = (specs, layout.batches, layout.per_worker)
            fn = layout.shard_map(
                self._with_collective_checks("round", worker.round), arguments, (specs, layout.per_worker)
            )
        elif name == "round":
            local, exchange = self._make_local_half(specs), self._make_exchange_half(specs)

            def fn(state: RoundState, batches: Batch, steps: jax.Array) -> tuple[RoundState, dict]:
                if worker.delay:
                    state = exchange(state)
                    return local(state._replace(arrival=None), batches, steps, state.arrival)
                state, metrics = local(state, batches, steps, None)
                return exchange(state), metrics

        elif name == "local":
            fn = self._make_local_half(specs)
        else:
            exchange = self._make_exchange_half(specs)

            def fn(state: RoundState, anchor: Params) -> RoundState:
                return exchange(state if worker.keeps_anchor else state._replace(anchor=anchor))

        return jit_hiding_latency(fn, device_mesh(layout.mesh), (0,), delayed=worker.delay > 0)

    def map_workers(self, fn: Callable, state: RoundState) -> Any:
        """Jits one worker's function (params, inner state, batches) -> arrays (1,) for all workers."""
        layout, specs = self._layout, self._layout.state(state)
        arguments = (specs.params, specs.inner, layout.batches)
        return jax.jit(layout.shard_map(fn, arguments, layout.per_worker, local=True))

    def _make_init(self, params: Params, rest: Rest) -> tuple[Callable, RoundState]:
        """Returns `WorkerRound.init` mapped over all workers, and the PartitionSpecs of its result."""
        layout = self._layout

        def on_worker(params: Params, rest: Rest) -> RoundState:
            # The devices of an island share their keys, from which each draws for its own rows.
            first_device = lax.axis_index(layout.axis_name) * layout.island_size
            return self._worker.init(params, per_worker_keys(rest, first_device))

        init = lambda out_specs: layout.shard_map(on_worker, (layout.model, PartitionSpec()), out_specs)  # noqa: E731
        like = jax.eval_shape(init(PartitionSpec()), params, rest)
        if reads_loss(like.outer):
            raise ValueError(
                "the outer optimizer contains reduce_on_plateau, but an exchange has no loss to give it. Chain that to "
                "the inner optimizer."
            )
        specs = layout.state(like)
        return init(specs), specs

    def _make_local_half(self, specs: RoundState) -> Callable:
        """Returns the function that takes all workers' local steps, without touching the outer state."""
        layout = self._layout
        # Sequential workers overwrite their rows of one array. If each also returned its old row, XLA on a CPU would copy
        # all rows for every worker.
        anchor_outside = isinstance(layout.mesh, SharedMesh) and not self._worker.keeps_anchor

        def on_worker(state: RoundState, batches: Batch, steps: jax.Array, arrival: Any) -> Any:
            state, metrics = self._worker.local(state._replace(arrival=arrival), batches, steps)
            return state._replace(anchor=None) if anchor_outside else state, metrics

        in_specs = specs._replace(outer=None)
        mapped = layout.shard_map(
            self._with_collective_checks("local", on_worker),
            (in_specs, layout.batches, layout.per_worker, layout.per_worker),
            (_specs_with_anchor(in_specs), layout.per_worker),
            local=True,
        )

        def local(state: RoundState, *rest: Any) -> tuple[RoundState, dict]:
            stepped, metrics = mapped(state._replace(outer=None), *rest)
            anchor = state.params if anchor_outside else stepped.anchor
            return stepped._replace(outer=state.outer, anchor=anchor), metrics

        return local

    def _make_exchange_half(self, specs: RoundState) -> Callable[[RoundState], RoundState]:
        """Returns the function that takes the outer step, for which offloaded state moves to the devices."""
        out_specs = _specs_with_anchor(specs) if self._worker.keeps_anchor else specs._replace(anchor=None)

        def on_worker(state: RoundState) -> RoundState:
            # Workers that share a device then choose one fragment and one graph for all of them.
            round = assume_replicated(state.round, (self._layout.axis_name,))
            return self._worker.exchange(state._replace(round=round))

        replica = self._layout.replica
        sharing = shard_messages(on_worker, unused_axes(replica.specs, replica.sizes) if replica else ())
        mapped = self._layout.shard_map(
            self._with_collective_checks("exchange", sharing), (_specs_with_anchor(specs),), out_specs
        )

        def exchange(state: RoundState) -> RoundState:
            state = mapped(state._replace(outer=self._move_offloaded(state.outer, jax.memory.Space.Device)))
            return state._replace(outer=self._move_offloaded(state.outer, jax.memory.Space.Host))

        return exchange

    def _with_collective_checks(self, name: Literal["round", "local", "exchange"], fn: Callable) -> Callable:
        """Wraps one worker's `fn` to validate its collectives during tracing, since `vmap` erases them later."""
        layout, traced_once = self._layout, jax.jit(fn, inline=True)
        has_local_steps = name != "exchange"
        islands = tuple(a for a in layout.inner_axes if has_local_steps and layout.mesh.shape[a] > 1)
        exchanges = name != "local" and self._must_exchange()

        def check_and_call(*args: Any) -> Any:
            check_collectives(traced_once.trace(*args).jaxpr, layout.axis_name, islands, exchanges)
            return traced_once(*args)

        return check_and_call

    def _must_exchange(self) -> bool:
        outer, num_workers = self._worker.outer, self._layout.num_workers
        if isinstance(outer, OuterOptimizer):
            return num_workers > 1 and any(g.messages for g in outer.pool(num_workers).graphs)
        return num_workers > 1

    def _move_offloaded(self, outer: OptState, space: Any) -> Any:
        """Moves the offloadable arrays of the outer state to the memory space `space`."""
        return jax.tree.map(lambda x: jax.device_put(x, space) if self._is_offloaded(x) else x, outer)

    def _is_offloaded(self, x: Shaped) -> bool:
        """Returns whether an array of the outer state is kept in host memory between exchanges. Scalars never are."""
        return self._worker.offload and len(x.shape) > 1


def _specs_with_anchor(specs: RoundState) -> RoundState:
    """Returns the state's specs between the halves of a round, where every worker has an anchor."""
    return specs._replace(anchor=specs.params)
