"""Collects each worker's metrics of a round, and reduces them to one log record.

They are gathered only when a line is due, since an all-reduce per round would make everyone wait for the slowest worker.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.distributed._host_collectives import all_gather
from scape_jax._core.exchange import step_stats


class WorkerFigures:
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

    def collect(self, window: list[dict[str, jax.Array]], note: Callable[[str], Any]) -> list[dict[str, Any]]:
        """Gathers one record per round. `note` is called the first time that a worker drops a round or skips steps.

        Communicates 28 bytes a worker and round.
        """
        names, dtypes = zip(*((name, x.dtype) for name, x in window[0].items()), strict=True)
        local = np.array([[own_bits(metrics[name]) for name in names] for metrics in window], np.int32)
        bits = all_gather(np.ascontiguousarray(local.transpose(2, 0, 1)))
        # An island may span several processes, which all report it.
        bits = bits[:: len(bits) // len(window[0]["loss"])]  # (W, rounds, metrics)
        records: list[dict[str, Any]] = []
        unhealthy: set[int] = set()
        for i in range(len(window)):
            metrics = {name: bits[:, i, k].view(dtypes[k]) for k, name in enumerate(names)}
            healthy = _healthy_workers(metrics)
            if self._updates is not None:
                # A worker that skipped all its steps made no update.
                healthy &= metrics["updates"] > self._updates
            self._updates = metrics["updates"]
            lost_now = np.flatnonzero(~healthy).tolist()
            unhealthy |= set(lost_now)
            self._warn_once(lost_now, metrics["dropped"], note)
            workers = {"dropped_workers": sorted(unhealthy), "nothing_sound": not healthy.any()}
            records.append(_reduce_metrics(metrics, healthy) | workers)
        return records

    def _warn_once(self, lost: list[int], dropped: np.ndarray, note: Callable[[str], Any]) -> None:
        """Warns once per worker about a dropped round or skipped steps. metrics.jsonl records every occurrence."""
        for n in sorted(set(lost) - self._reported):
            what = "parameters not finite, its round was dropped"
            if not dropped[n]:
                what = "a gradient was not finite or a loss far above its recent mean, and its steps were skipped"
            note(f"worker {n}: {what}")
            self._reported.add(n)


def _add_counters(metrics: dict, steps: jax.Array, dropped: jax.Array, skipped: jax.Array) -> dict[str, Any]:
    """Adds counts over the whole run: dropped rounds, and steps that the inner optimizer skipped and took."""
    return metrics | {"skipped": dropped, "skipped_steps": skipped, "updates": steps - skipped}


def skipped_steps(state: Any) -> jax.Array:
    """Returns how many steps each worker's inner optimizer has skipped, as (W,)."""
    return step_stats(state.inner).skipped


def own_bits(x: jax.Array) -> np.ndarray:
    """Returns this process's shards of a (W,) array, bitcast to int32 and without replicas."""
    shards = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
    return np.concatenate([np.asarray(shards[start]) for start in sorted(shards)]).view(np.int32)


def _healthy_workers(metrics: dict[str, np.ndarray]) -> np.ndarray:
    """Returns a (W,) mask of the workers that kept their round and have finite metrics."""
    return np.isfinite(metrics["loss"]) & np.isfinite(metrics["grad_norm"]) & (metrics["dropped"] == 0)


def _reduce_metrics(metrics: dict[str, np.ndarray], healthy: np.ndarray) -> dict[str, Any]:
    """Averages metrics over the healthy workers, giving NaN if there are none, and counts over all workers."""
    select = lambda name: metrics[name][healthy] if healthy.any() else np.full(1, np.nan, np.float32)  # noqa: E731
    return {
        **{name: select(name).mean() for name in ("loss", "grad_norm", "clip_factor")},
        "loss_worker_min": select("loss").min(),
        "loss_worker_max": select("loss").max(),
        "skipped": metrics["skipped"].sum(),
        "skipped_steps": metrics["skipped_steps"].sum(),
        "updates": metrics["updates"].max(),
    }
