"""The programs of a round for all workers: its two halves under shard_map, jitted together or each alone.

The number of local steps differs between workers (a loop with a trip count of its own on each), and the graph of a round is
chosen on the device: one compile serves the whole run.
"""

from collections.abc import Callable
from typing import Any, Literal

import jax
from jax import lax
from jax.sharding import PartitionSpec

from _scape_common.adapters.model_state import per_worker_keys
from _scape_common.adapters.partition import Rest
from _scape_common.memory.host_memory import HOST
from _scape_common.mesh.axis import assume_replicated
from _scape_common.mesh.replica import is_spec
from _scape_common.mesh.shared_mesh import SharedMesh, result_sharding
from gasloc_jax._checks import reads_loss
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.layout import Layout
from gasloc_jax._round.preflight import check_collectives
from gasloc_jax._round.worker_round import RoundState, WorkerRound


class Programs:
    """Builds the programs for one kind of worker on one mesh."""

    def __init__(self, worker: WorkerRound, layout: Layout):
        self._worker, self._layout = worker, layout

    def init(self, params: Any, rest: Rest) -> RoundState:
        """The first state, each worker's on its own devices."""
        init, _ = self._init(params, rest)
        state = jax.jit(init)(params, rest)
        return state._replace(outer=self._in_memory(state.outer, jax.memory.Space.Host))

    def abstract_state(self, params: Any, rest: Rest) -> RoundState:
        """The ShapeDtypeStructs of a state, with shardings. Nothing is allocated."""
        init, specs = self._init(params, rest)

        def place(spec: PartitionSpec, part: Any) -> Any:
            sharding = result_sharding(self._layout.mesh, spec)
            return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), part)

        def wait(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            sharding = x.sharding.with_memory_kind(HOST) if self._waits_on_host(x) else x.sharding
            return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

        state = jax.tree.map(place, specs, jax.eval_shape(init, params, rest), is_leaf=is_spec)
        return state._replace(outer=jax.tree.map(wait, state.outer))

    def jitted(self, name: Literal["round", "local", "exchange"], state: RoundState) -> Any:
        """A round or one of its halves, for states like this one.

        round: (state, batches, steps) -> (state, metrics)
        local: (state without arrival, batches, steps, arrival) -> (state, metrics)
        exchange: (state, anchor) -> state; the state has no anchor where workers keep none between rounds.

        Only what turns into an output is in the state, which is donated.
        """
        layout, worker, specs = self._layout, self._worker, self._layout.state(state)
        fn: Callable
        halves_differ = layout.replica is not None or worker.offload or isinstance(layout.mesh, SharedMesh)
        if name == "round" and not halves_differ:
            arguments = (specs, layout.batches, layout.per_worker)
            fn = layout.shard_map(self._checked("round", worker.round), arguments, (specs, layout.per_worker))
        elif name == "round":
            local, exchange = self._local(specs), self._exchange(specs)

            def fn(state: RoundState, batches: Any, steps: jax.Array) -> tuple[RoundState, dict]:
                if worker.delay:
                    state = exchange(state)
                    return local(state._replace(arrival=None), batches, steps, state.arrival)
                state, metrics = local(state, batches, steps, None)
                return exchange(state), metrics

        elif name == "local":
            fn = self._local(specs)
        else:
            exchange = self._exchange(specs)

            def fn(state: RoundState, anchor: Any) -> RoundState:
                return exchange(state if worker.keeps_anchor else state._replace(anchor=anchor))

        return jax.jit(fn, donate_argnums=0)

    def first_loss(self, state: RoundState) -> Any:
        """(parameters, inner state, batches) -> each worker's loss on its first batch, (W,). Nothing is donated."""
        layout, specs = self._layout, self._layout.state(state)
        arguments = (specs.params, specs.inner, layout.batches)
        return jax.jit(layout.shard_map(self._worker.first_loss, arguments, layout.per_worker, local=True))

    # Parts --------------------------------------------------------------------------------------------------------

    def _init(self, params: Any, rest: Rest) -> tuple[Callable, RoundState]:
        """`WorkerRound.init` for all workers, and the PartitionSpecs of what it returns, which follow from its shapes."""
        layout = self._layout

        def of_one_worker(params: Any, rest: Rest) -> RoundState:
            device = lax.axis_index((layout.axis_name, *layout.inner_axes))
            return self._worker.init(params, per_worker_keys(rest, device))

        init = lambda out_specs: layout.shard_map(of_one_worker, (layout.model, PartitionSpec()), out_specs)  # noqa: E731
        like = jax.eval_shape(init(PartitionSpec()), params, rest)
        if reads_loss(like.outer):
            raise ValueError(
                "the outer optimizer must not need the loss, which an exchange does not have, got one with "
                "reduce_on_plateau. Chain that to the inner optimizer."
            )
        specs = layout.state(like)
        return init(specs), specs

    def _local(self, specs: RoundState) -> Callable:
        """The local half. The outer state stays where it is meanwhile."""
        layout = self._layout
        # Workers that take turns overwrite their rows of one array. If a turn also returned its old row, XLA on CPU would
        # copy the rows of all workers in every turn.
        beside = isinstance(layout.mesh, SharedMesh) and not self._worker.keeps_anchor

        def of_one_worker(state: RoundState, batches: Any, steps: jax.Array, arrival: Any) -> Any:
            state, metrics = self._worker.local(state._replace(arrival=arrival), batches, steps)
            return state._replace(anchor=None) if beside else state, metrics

        before = specs._replace(outer=None)
        mapped = layout.shard_map(
            self._checked("local", of_one_worker),
            (before, layout.batches, layout.per_worker, layout.per_worker),
            (_with_anchor(before), layout.per_worker),
            local=True,
        )

        def local(state: RoundState, *rest: Any) -> tuple[RoundState, dict]:
            stepped, metrics = mapped(state._replace(outer=None), *rest)
            return stepped._replace(
                outer=state.outer, anchor=state.params if beside else stepped.anchor
            ), metrics

        return local

    def _exchange(self, specs: RoundState) -> Callable[[RoundState], RoundState]:
        """The exchanging half, with the outer state on the devices while it runs."""
        after = _with_anchor(specs) if self._worker.keeps_anchor else specs._replace(anchor=None)

        def of_one_worker(state: RoundState) -> RoundState:
            # Workers that share a device then choose one fragment and one graph for all of them.
            return self._worker.exchange(
                state._replace(round=assume_replicated(state.round, (self._layout.axis_name,)))
            )

        mapped = self._layout.shard_map(
            self._checked("exchange", of_one_worker), (_with_anchor(specs),), after
        )

        def exchange(state: RoundState) -> RoundState:
            state = mapped(state._replace(outer=self._in_memory(state.outer, jax.memory.Space.Device)))
            return state._replace(outer=self._in_memory(state.outer, jax.memory.Space.Host))

        return exchange

    def _checked(self, name: Literal["round", "local", "exchange"], fn: Callable) -> Callable:
        """One worker's `fn`, whose collectives are checked while it is traced: a vmap leaves none to be seen later."""
        layout, traced_once = self._layout, jax.jit(fn, inline=True)
        islands = (
            () if name == "exchange" else tuple(a for a in layout.inner_axes if layout.mesh.shape[a] > 1)
        )
        exchanges = name != "local" and self._must_exchange()

        def checked(*args: Any) -> Any:
            check_collectives(traced_once.trace(*args).jaxpr, layout.axis_name, islands, exchanges)
            return traced_once(*args)

        return checked

    def _must_exchange(self) -> bool:
        outer, num_workers = self._worker.outer, self._layout.num_workers
        if isinstance(outer, OuterOptimizer):
            return num_workers > 1 and any(g.messages for g in outer.pool(num_workers).graphs)
        return num_workers > 1

    def _in_memory(self, outer: Any, space: Any) -> Any:
        """The outer state with its arrays in that memory; as it is without offload."""
        return jax.tree.map(lambda x: jax.device_put(x, space) if self._waits_on_host(x) else x, outer)

    def _waits_on_host(self, x: Any) -> bool:
        """Whether an array of the outer state waits in host memory between exchanges: all but single numbers."""
        return self._worker.offload and len(x.shape) > 1


def _with_anchor(specs: RoundState) -> RoundState:
    """The specs between the halves of a round, where every worker has an anchor."""
    return specs._replace(anchor=specs.params)
