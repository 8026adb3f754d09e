"""Trains in rounds: each island takes local steps, and then an outer optimizer (gasloc_jax) synchronizes them.

Data: the global batch of each nominal step is sharded over the workers, so no two of them read the same sequence in an
epoch. A round reads all rows up to the largest number of local steps at once. A worker that takes fewer steps leaves the
rest of its rows out, which `sequences_left_out` counts. The position of the data is that of the last row read for any
worker, so a resumed run continues exactly there.
"""

import functools
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

import gasloc_jax
import scape_jax
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.typing import Batch, OptState, Params
from scape_gasloc import models
from scape_gasloc._units import amount
from scape_gasloc.checkpoint import Restored
from scape_gasloc.config import AXIS_NAME, FSDP_AXIS, WORKER_AXIS, division_of
from scape_gasloc.config._outer_optimizer import check_stable, make_outer
from scape_gasloc.data._loader import BatchLoader
from scape_gasloc.distributed._host_collectives import all_gather
from scape_gasloc.evaluate import evaluate_each
from scape_gasloc.train._adaptive_steps import Pace
from scape_gasloc.train._run_clock import CLOCK, spread_steps
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._worker_metrics import (
    METRICS,
    TELEMETRY,
    TIMES,
    WorkerMetrics,
    local_int32,
    skipped_steps,
)
from scape_gasloc.train.method import NEW_TOKENS, Collected, Method, Sent, resize_workers

# Gossip itself keeps a worker within a few rounds of all others, except on a long ring.
_MAX_LEAD = 32


class Rounds(Method):
    """Implements `Method` for training with an outer optimizer.

    `params` holds the parameters of every worker, (W, *shape), and `opt_state` the rest of a gasloc_jax.RoundState.
    """

    def __init__(self, setup: Setup):
        config = setup.config
        self._config, self._outer, self._round = config, config.outer, setup.step
        self._model, self._params = setup.model, models.abstract_params(setup.model)
        self._tx = setup.tx
        self._workers = config.mesh.worker
        self._local_workers = max(1, self._workers // jax.process_count())
        first = jax.process_index() * self._workers // jax.process_count()
        self._local_slice = slice(first, first + self._local_workers)
        pool = self._round.worker.outer.pool(self._workers)
        self._pace = Pace(self._outer, pool, self._local_slice)
        self._metrics = WorkerMetrics(setup.mesh)
        self._note: Callable[[str], Any] = lambda text: None
        self._compiles = False  # from `start_at` to the first round
        self._counts: list[int] = []  # local steps of each worker in the round that was read last
        self._step = 0  # of the run, before the round that is read next
        self._is_clocked = self._outer.adapt or len(set(self.local_steps)) > 1  # see _run_clock.py
        self._last_steps = self._outer.steps_per_round  # nominal steps of the last round
        self._island_bytes, self._left_out = 0.0, 0
        self._round_bytes = self._round.wire_bytes(self._params)
        dense = scape_jax.wire_bytes(self._params, num_workers=self._workers, method="all_reduce")
        self._dense_bytes = dense.dense_total_bytes
        # On virtual CPU devices programs with collectives must not be in flight together: see gasloc_jax.Round.
        self._blocks_on_results = setup.mesh.devices.flat[0].platform == "cpu"
        self.in_flight = 0 if self._blocks_on_results or self._outer.measures else 2
        self.max_lead = _MAX_LEAD if jax.process_count() > 1 else 0
        self._telemetry: Any = None  # compiled when the first line needs it

    @property
    def local_steps(self) -> list[int]:
        """Returns each worker's number of local steps in a full round."""
        return self._pace.local_steps

    def describe(self, step: int) -> list[tuple[str, str]]:
        """Returns rows for the table that a run starts with, on what differs from whole and equal rounds."""
        rows = self._describe_message()
        if left := (self._config.run.steps - step) % self._outer.steps_per_round:
            rows.append(("last round", f"{left} steps, which are left after the whole rounds"))
        return rows

    def _describe_message(self) -> list[tuple[str, str]]:
        count, size = self._outer.fragments, amount(self._round_bytes)
        if count == 1:
            return []
        return [("fragments", f"{count}, of which a round sends one: {size} in place of the above")]

    def start_at(self, step: int, note: Callable[[str], Any]) -> None:
        self._check_workers_and_last_round(step)
        check_stable(self._config, step)
        self._note, self._compiles = note, True

    def _check_workers_and_last_round(self, step: int) -> None:
        processes = jax.process_count()
        if self._workers % processes and processes % self._workers:
            raise ValueError(
                f"mesh.worker must be divisible by the processes, {processes}, or divide them, got {self._workers}."
            )
        problem = self._outer.last_round_problem(step, self._config.run.steps)
        if problem and step < self._config.run.steps:  # A finished run has no last round ahead.
            raise ValueError(problem)

    def begin(self, params: Params) -> tuple[Any, Any]:
        self._metrics.start()
        return split(self._round.init(params))

    def abstract(self) -> tuple[Any, Any]:
        return split(self._round.abstract_state(self._params))

    def resize(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        # Both numbers may change: first the devices in each island, then the islands.
        devices, optimizer = self._config.mesh.data, self._config.optimizer
        state = opt_state._replace(params=params)
        inner = jax.vmap(lambda tree: resize_workers(tree, devices, optimizer))(state.inner)
        return split(self._round.resize(state._replace(inner=inner), drift=self._outer.leaving_drift))

    def steps_ahead(self, step: int) -> int:
        self._step = step
        return min(self._outer.steps_per_round, self._config.run.steps - step)

    def read(self, loader: BatchLoader, steps: int) -> Any:
        """Reads the batches of a round of `steps` steps, and places them on the devices.

        Each array has the fixed shape (W, steps of a full round, rows of a worker, ...), so that a shorter round does not
        recompile. The unused steps are zeros.
        """
        self._counts = [min(count, steps) for count in self._pace.steps_of_next_round()]
        if steps != self._outer.steps_per_round and self._step + steps == self._config.run.steps:
            self._note(f"the last round takes the {steps} steps that are left")
        most_steps = max(self._counts)
        batches = self._next_batches(loader, most_steps)
        rows = len(batches[0]["tokens"]) // self._local_workers  # of one worker in one step
        # Each row then carries the run's step, by which the worker looks up its learning rate.
        if self._is_clocked:
            clocks = spread_steps(self._step, steps, self._counts)[:, self._local_slice].astype(np.int32)
            batches = [x | {CLOCK: np.repeat(now, rows)} for x, now in zip(batches, clocks, strict=True)]
        # A worker that takes fewer steps than the others leaves the rest of its rows unused.
        steps_left_out = self._workers * most_steps - sum(self._counts)
        self._left_out += steps_left_out * self._config.data.global_batch // self._workers
        return self._stack_and_place(batches, rows)

    def _stack_and_place(self, batches: list[dict[str, np.ndarray]], rows: int) -> dict[str, jax.Array]:
        """Stacks this process's batches, which have `rows` rows per worker, and pads them to the steps of a full round."""
        sharding, workers = sharding_of_batches(self._round), self._local_workers
        placed = {}
        for name, like in batches[0].items():
            stacked = np.zeros((workers, self._outer.steps_per_round, rows, *like.shape[1:]), like.dtype)
            for step, batch in enumerate(batches):
                stacked[:, step] = batch[name].reshape(workers, rows, *like.shape[1:])
            placed[name] = jax.make_array_from_process_local_data(sharding, stacked)
        return placed

    def _next_batches(self, loader: BatchLoader, count: int) -> list[dict[str, np.ndarray]]:
        return [next(loader) for _ in range(count)]

    def advance(
        self, params: Params, opt_state: OptState, batch: Batch, steps: int
    ) -> tuple[Any, Any, dict[str, Any]]:
        """Runs one round, and returns the new params and opt_state and the round's measurements."""
        if self._compiles:
            self.before_first(params, opt_state, batch, steps)
            self._compiles = False
        state, measured, counts = self._run_round(opt_state._replace(params=params), batch, self._counts)
        metrics = self._metrics.measure(measured, state)
        if self._blocks_on_results:
            jax.block_until_ready(metrics)
        tokens = sum(counts) * self._config.tokens_per_step // self._workers
        measurements = {METRICS: metrics, "local_steps": counts, NEW_TOKENS: tokens}
        if self._is_clocked:  # for the logged learning rate
            measurements["updates"] = self._step + steps
        return *split(state), measurements

    def before_first(self, params: Params, opt_state: OptState, batch: Batch, left: int) -> None:
        self._note("compiling the round ...")

    def _run_round(
        self, state: Any, batch: Batch, counts: list[int]
    ) -> tuple[Any, dict[str, Any], list[int]]:
        """Returns the new state, the round's metrics, and the steps that each worker took."""
        run_round = self._timed_round if self._outer.measures else self._round
        state, measured = run_round(state, batch, counts)
        return state, measured, counts

    def _timed_round(
        self, state: gasloc_jax.RoundState, batch: Batch, counts: list[int]
    ) -> tuple[gasloc_jax.RoundState, dict[str, Any]]:
        """Runs a round in its two halves and waits for the end of each, so that this process can time them."""
        jax.block_until_ready(state)
        number = int(state.round.addressable_data(0)[0])  # of the round; all workers have the same
        began = time.perf_counter()
        state, measured = self._round.local(state, batch, counts)
        jax.block_until_ready(state)
        stepped = time.perf_counter()
        state = self._round.exchange(state)
        jax.block_until_ready(state)
        message = self._pace.add(number, counts, stepped - began, time.perf_counter() - stepped)
        if message:
            self._note(message)
        return state, measured

    def collect(self, window: list[dict[str, Any]]) -> Collected:
        return self._metrics.collect(window, self._note)

    def skipped_steps(self, opt_state: OptState) -> int:
        return 0  # Each worker keeps a local count, which `collect` adds up.

    def failure(self, step: int, opt_state: OptState) -> str | None:
        """Returns an error message if no worker has made any progress. All processes must call it."""
        counts = (opt_state.round, opt_state.skipped, opt_state.steps, skipped_steps(opt_state))
        rounds, dropped, steps, skipped = all_gather(np.stack([local_int32(x) for x in counts], axis=1)).T
        if np.any((dropped < rounds) & (skipped < steps)):  # some worker has made progress
            return None
        return (
            f"every round of every worker was dropped, or all its steps skipped: in {rounds.max()} rounds none had finite "
            "gradients and parameters. Use a smaller --schedule.learning_rate, and look at the data."
        )

    def bytes_sent(self, step: int, steps: int) -> Sent:
        """Returns the traffic of the round of `steps` steps that ends at `step`, and adds up that within islands."""
        line: dict[str, Any] = {"wire_bytes": self._round_bytes}
        if self._config.mesh.data > 1:
            self._island_bytes += sum(
                self._tx.wire(self._params, num_workers=self._config.mesh.data, step=s).total_bytes
                for s in range(step - steps + 1, step + 1)
            )
            line["island_bytes_total"] = self._island_bytes
        self._last_steps = steps
        has_uneven_steps = len(set(self.local_steps)) > 1
        if has_uneven_steps or self._left_out:
            line["sequences_left_out"] = self._left_out
        return Sent(self._round_bytes, steps * self._dense_bytes, line)

    def sent_per_step(self, step: int) -> Sent:
        return Sent(self._round_bytes / self._last_steps, self._dense_bytes, {})

    def telemetry(self, opt_state: OptState) -> dict[str, Any]:
        """Returns SCAPE's metrics of each island, which `collect` reduces."""
        if self._telemetry is None:
            replica = self._round.replica
            measure = shard_map_any_mesh(
                functools.partial(_island_telemetry, None if replica is None else replica.parts),
                mesh=self._round.workers,
                in_specs=(self._round.specs(opt_state).inner,),
                out_specs=PartitionSpec(WORKER_AXIS),
                check_vma=False,
            )
            self._telemetry = jax.jit(measure)
        metrics = self._telemetry(opt_state.inner)
        return {TELEMETRY: jax.block_until_ready(metrics) if self._blocks_on_results else metrics}

    def times(self) -> dict[str, Any]:
        return {TIMES: self._pace.line()}

    def model(self, params: Params, opt_state: OptState) -> Any:
        """Returns the mean of the workers' parameters, using one all-reduce."""
        return self._round.mean_params(opt_state._replace(params=params))

    def disagreement(
        self, params: Params, opt_state: OptState, batches: Batch, should_stop: Callable[[], bool]
    ) -> dict[str, float] | None:
        """Returns the consensus distance, and with `outer.evaluate_workers` the lowest and highest loss of
        single workers.
        """
        state = opt_state._replace(params=params)
        spread = {"consensus_distance": float(self._round.consensus_distance(state))}
        if self._outer.evaluate_workers:
            mesh_and_axes, division = (self._round.workers, WORKER_AXIS, AXIS_NAME), division_of(self._config)
            losses = evaluate_each(
                self._model, params, batches, *mesh_and_axes, division=division, should_stop=should_stop
            )
            if losses is None:
                return None
            spread["validation_loss_worker_min"] = float(losses.min())
            spread["validation_loss_worker_max"] = float(losses.max())
        return spread

    def get_state(self) -> dict[str, Any]:
        return self._pace.get_state() | {
            "island_bytes": self._island_bytes,
            "sequences_left_out": self._left_out,
            "last_steps": self._last_steps,
        }

    def set_state(self, state: Mapping[str, Any]) -> None:
        self._pace.set_state(state)
        self._metrics.start()
        self._island_bytes, self._left_out = state["island_bytes"], state["sequences_left_out"]
        self._last_steps = state["last_steps"]

    def resume(self, saved: Restored) -> tuple[Any, Any]:
        """Returns a checkpoint's (params, opt_state), adapted to the outer settings that have changed since.

        Other settings for the local steps discard the measured pace. A switch from sparse gossip to an
        all-reduce first averages the workers.
        """
        state, outer = saved.opt_state._replace(params=saved.params), self._round.worker.outer
        pool = outer.pool(self._workers)
        before, now = ((x.local_steps, x.adapt, x.fewest_steps) for x in (saved.config.outer, self._outer))
        if before != now:  # The adapted steps of the checkpoint were for other settings.
            self._pace = Pace(self._outer, pool, self._local_slice)
        # If a worker's own step count differs from the run's, the learning rate must follow the run's (_run_clock.py).
        self._is_clocked |= bool(np.any(all_gather(local_int32(state.steps)) != saved.step))
        # Sparse gossip (outer.payload_density) leaves the workers' parameters unequal. An all-reduce of pseudo-gradients
        # would keep that difference for ever.
        averages_pseudo_gradients = pool.all_reduce and outer.mixer.averages
        if averages_pseudo_gradients and not make_outer(saved.config).mixer.averages:
            optax_state = state.outer.outer  # such as the outer momentum
            params, anchor, optax_state = _average_workers((state.params, state.anchor, optax_state))
            state = state._replace(
                params=params, anchor=anchor, outer=state.outer._replace(outer=optax_state)
            )
        return split(state)


def _average_workers(tree: Any) -> Any:
    """Gives every worker the mean of the floating-point arrays (W, ...), and worker 0's other ones."""

    def average(x: jax.Array) -> jax.Array:
        x = jax.device_put(x, jax.memory.Space.Device)
        mean = x.astype(jnp.float32).mean(axis=0) if jnp.issubdtype(x.dtype, jnp.floating) else x[0]
        return jnp.broadcast_to(mean.astype(x.dtype), x.shape)

    shardings = jax.tree.map(lambda x: x.sharding, tree)
    return jax.block_until_ready(jax.jit(lambda x: jax.tree.map(average, x), out_shardings=shardings)(tree))


def split(state: gasloc_jax.RoundState) -> tuple[Any, Any]:
    """Splits a round's state into the `params` and `opt_state` of a `Method`."""
    return state.params, state._replace(params=None)


def _island_telemetry(parts: Any, inner: Any) -> dict[str, Any]:
    return add_leading_axis(scape_jax.telemetry(drop_leading_axis(inner), AXIS_NAME, parts))


def sharding_of_batches(run_round: gasloc_jax.Round) -> NamedSharding:
    """Returns the sharding of batches (W, H, rows, length + 1) that puts each row on the device that reads it."""
    if run_round.replica is None:
        return run_round.batch_sharding
    return NamedSharding(run_round.mesh, PartitionSpec(WORKER_AXIS, None, (AXIS_NAME, FSDP_AXIS)))
