"""Measurements that each worker has of its own round, and one line of the log from those of all workers.

They stay on the workers' devices and are gathered when a line is due: an all-reduce in each round would make all workers
wait for the slowest one.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.distributed._processes import gathered
from scape_jax._core.exchange import step_stats


class WorkerFigures:
    """Figures of the workers in each round, as arrays (W,)."""

    def __init__(self, mesh: Mesh):
        self.program = jax.jit(_figures, out_shardings=NamedSharding(mesh, PartitionSpec(WORKER_AXIS)))
        self._updates: np.ndarray | None = None  # of each worker, after the last round that was collected
        self._reported: set[int] = set()  # workers whose first loss the user knows of

    def start(self) -> None:
        """Forgets the rounds so far: the next ones are those of another state."""
        self._updates = None

    def measure(self, measured: Mapping[str, Any], state: Any) -> dict[str, jax.Array]:
        """Figures of the round that ended with `state`, on the devices."""
        per_worker = {name: measured[name] for name in ("loss", "grad_norm", "clip_factor")}
        per_worker["dropped"] = measured["skipped"]
        return self.program(per_worker, state.steps, state.skipped, skipped_steps(state))

    def collect(self, window: list[dict[str, jax.Array]], note: Callable[[str], Any]) -> list[dict[str, Any]]:
        """One record of each round; `note` gets a message when a worker loses a round or steps for the first time.

        Communicates 28 bytes a worker and round.
        """
        names, dtypes = zip(*((name, x.dtype) for name, x in window[0].items()), strict=True)
        own = np.array([[own_bits(figures[name]) for name in names] for figures in window], np.int32)
        bits = gathered(np.ascontiguousarray(own.transpose(2, 0, 1)))  # (W, rounds, figures)
        records: list[dict[str, Any]] = []
        lost: set[int] = set()
        for i in range(len(window)):
            figures = {name: bits[:, i, k].view(dtypes[k]) for k, name in enumerate(names)}
            sound = _sound(figures)
            if self._updates is not None:
                # A worker that skipped all its steps made no update.
                sound &= figures["updates"] > self._updates
            self._updates = figures["updates"]
            lost_now = np.flatnonzero(~sound).tolist()
            lost |= set(lost_now)
            self._report(lost_now, figures["dropped"], note)
            workers = {"dropped_workers": sorted(lost), "nothing_sound": not sound.any()}
            records.append(_over_workers(figures, sound) | workers)
        return records

    def _report(self, lost: list[int], dropped: np.ndarray, note: Callable[[str], Any]) -> None:
        """Reports each worker once; metrics.jsonl has all its losses."""
        for n in sorted(set(lost) - self._reported):
            what = "parameters not finite, its round was dropped"
            if not dropped[n]:
                what = (
                    "a gradient was not finite or a loss far above the usual one, and its steps were skipped"
                )
            note(f"worker {n}: {what}")
            self._reported.add(n)


def _figures(per_worker: dict, steps: Any, dropped: Any, skipped: Any) -> dict[str, Any]:
    """Adds counts over the whole run: dropped rounds, and steps that the inner optimizer skipped and took."""
    return per_worker | {"skipped": dropped, "skipped_steps": skipped, "updates": steps - skipped}


def skipped_steps(state: Any) -> jax.Array:
    """Steps that each worker's inner optimizer skipped, (W,)."""
    return step_stats(state.inner).skipped


def own_bits(x: jax.Array) -> np.ndarray:
    """The bits of this process's part of an array (W,); the devices of an island hold the same."""
    shards = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
    return np.concatenate([np.asarray(shards[start]) for start in sorted(shards)]).view(np.int32)


def _sound(figures: dict[str, np.ndarray]) -> np.ndarray:
    """Which workers kept their round, and have finite figures of it, (W,)."""
    return np.isfinite(figures["loss"]) & np.isfinite(figures["grad_norm"]) & (figures["dropped"] == 0)


def _over_workers(figures: dict[str, np.ndarray], sound: np.ndarray) -> dict[str, Any]:
    """Scalars for the log: means over workers with a sound round, NaN if there is none; counts over all workers."""
    of_sound = lambda name: figures[name][sound] if sound.any() else np.full(1, np.nan, np.float32)  # noqa: E731
    return {
        **{name: of_sound(name).mean() for name in ("loss", "grad_norm", "clip_factor")},
        "loss_worker_min": of_sound("loss").min(),
        "loss_worker_max": of_sound("loss").max(),
        "skipped": figures["skipped"].sum(),
        "skipped_steps": figures["skipped_steps"].sum(),
        "updates": figures["updates"].max(),
    }
