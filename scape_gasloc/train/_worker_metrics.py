"""Collects each worker's metrics of a round, and reduces them to one log record.

Each process sends its workers' to rank 0 when a line is due. A collective would make everyone wait for the slowest worker.
"""

import collections
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.hosts.texts import Gathering
from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.train.method import Collected
from scape_jax import step_stats

# The keys of a round's measurements that have a value for each worker. Only the last round of a line has the last two.
METRICS, TELEMETRY, TIMES = _PER_WORKER = "figures", "telemetry", "times"


class WorkerMetrics:
    """Tracks the per-worker metrics of each round, as arrays (W,)."""

    def __init__(self, mesh: Mesh):
        self.program = jax.jit(_add_counters, out_shardings=NamedSharding(mesh, PartitionSpec(WORKER_AXIS)))
        self._updates: np.ndarray | None = None  # of each worker, after the last round that was collected
        self._reported: set[int] = set()  # workers whose first loss the user knows of

    def start(self) -> None:
        """Forgets the rounds so far: the next ones are those of another state."""
        self._updates = None

    def measure(self, measured: Mapping[str, Any], state: Any) -> dict[str, jax.Array]:
        """Returns the on-device metrics of the round that ended with `state`."""
        per_worker = {name: measured[name] for name in ("loss", "grad_norm", "clip_factor")}
        per_worker["dropped"] = measured["skipped"]
        return self.program(per_worker, state.steps, state.skipped, skipped_steps(state))

    def collect(self, window: list[dict[str, Any]], note: Callable[[str], Any]) -> Collected:
        """Starts to send this process's metrics of the rounds in `window` to rank 0, and returns a handle for
        the result.

        On rank 0 that gives one record per round, and on other ranks none. `note` is called when a worker
        first drops a round or skips steps.
        """
        local = [{key: jax.tree.map(_by_worker, x[key]) for key in _PER_WORKER if key in x} for x in window]
        gathering = Gathering("metrics", json.dumps(local))

        def records() -> list[dict[str, Any]]:
            unhealthy: set[int] = set()
            of_processes = [json.loads(text) for text in gathering.texts()]  # empty except on rank 0
            of_rounds = zip(*of_processes, strict=True)
            return [
                self._reduce_round(measured, parts, unhealthy, note)
                for measured, parts in zip(window, of_rounds, strict=False)
            ]

        return Collected(records, gathering.is_complete)

    def _reduce_round(
        self, measured: dict[str, Any], parts: Sequence[Any], unhealthy: set[int], note: Callable[[str], Any]
    ) -> dict[str, Any]:
        """Reduces the per-worker metrics of one round to a log record.

        `measured` has this process's measurements, and `parts` the per-worker ones of each process. A worker
        is unhealthy if its round was dropped, its metrics are not finite, or it made no update. Those are
        added to the set `unhealthy`, which accumulates over the rounds of one call of `collect`.
        """
        metrics, telemetry, times = (_join_workers([x.get(key, {}) for x in parts]) for key in _PER_WORKER)
        healthy = _healthy_workers(metrics)
        if self._updates is not None:
            # A worker that skipped all its steps made no update.
            healthy &= metrics["updates"] > self._updates
        self._updates = metrics["updates"]
        unhealthy_now = np.flatnonzero(~healthy).tolist()
        unhealthy.update(unhealthy_now)
        self._warn_once(unhealthy_now, metrics["dropped"], note)
        return {
            **_reduce_metrics(metrics, healthy),
            "dropped_workers": sorted(unhealthy),
            "nothing_sound": not healthy.any(),
            **{name: x for name, x in measured.items() if name not in _PER_WORKER},
            **{name: x.tolist() for name, x in times.items()},
            **{name: x.max() if name == "max_age" else x.mean() for name, x in telemetry.items()},
        }

    def _warn_once(self, unhealthy: list[int], dropped: np.ndarray, note: Callable[[str], Any]) -> None:
        """Warns once per worker about a dropped round or skipped steps. metrics.jsonl records every occurrence."""
        for n in sorted(set(unhealthy) - self._reported):
            if dropped[n]:
                what = "parameters not finite, its round was dropped"
            else:
                what = "a gradient was not finite or a loss far above its recent mean, and its steps were skipped"
            note(f"worker {n}: {what}")
            self._reported.add(n)


def _add_counters(metrics: dict, steps: jax.Array, dropped: jax.Array, skipped: jax.Array) -> dict[str, Any]:
    """Adds counts over the whole run: dropped rounds, and steps that the inner optimizer skipped and took."""
    return metrics | {"skipped": dropped, "skipped_steps": skipped, "updates": steps - skipped}


def skipped_steps(state: Any) -> jax.Array:
    """Returns how many steps each worker's inner optimizer has skipped, as (W,)."""
    return step_stats(state.inner).skipped


def local_int32(x: jax.Array) -> np.ndarray:
    """Returns this process's shards of a (W,) array, bitcast to int32 and without replicas."""
    shards = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
    return np.concatenate([np.asarray(shards[start]) for start in sorted(shards)]).view(np.int32)


def _by_worker(x: Any) -> Any:
    """Returns this process's entries of a (W,) array by their index. What is on the host is in that form already."""
    if not isinstance(x, jax.Array):
        return x
    values: dict[int, Any] = {}
    for shard in x.addressable_shards:
        first_worker = shard.index[0].start or 0
        values |= dict(enumerate(np.asarray(shard.data).tolist(), first_worker))
    return values


def _join_workers(parts: list[dict[str, dict[str, float]]]) -> dict[str, np.ndarray]:
    """Returns each metric as (W,). Of an island that spans several processes, the first one counts."""
    joined = {name: collections.ChainMap(*(x[name] for x in parts)) for name in parts[0]}
    return {name: np.array([x[str(worker)] for worker in range(len(x))]) for name, x in joined.items()}


def _healthy_workers(metrics: dict[str, np.ndarray]) -> np.ndarray:
    """Returns a (W,) mask of the workers that kept their round and have finite metrics."""
    return np.isfinite(metrics["loss"]) & np.isfinite(metrics["grad_norm"]) & (metrics["dropped"] == 0)


def _reduce_metrics(metrics: dict[str, np.ndarray], healthy: np.ndarray) -> dict[str, Any]:
    """Averages metrics over the healthy workers, giving NaN if there are none, and counts over all workers."""

    def select(name: str) -> np.ndarray:
        return np.asarray(metrics[name][healthy] if healthy.any() else [np.nan], np.float32)

    return {
        **{name: select(name).mean() for name in ("loss", "grad_norm", "clip_factor")},
        "loss_worker_min": select("loss").min(),
        "loss_worker_max": select("loss").max(),
        "skipped": metrics["skipped"].sum(),
        "skipped_steps": metrics["skipped_steps"].sum(),
        "updates": metrics["updates"].max(),
    }
