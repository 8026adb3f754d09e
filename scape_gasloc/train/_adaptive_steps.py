"""Measures how fast the workers are, and derives their numbers of local steps from that.

The peer that reaches an exchange last does not wait, so the shortest time among neighbours is that of the link.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

import gasloc_jax
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.distributed._host_collectives import all_gather

# Rounds between two choices of local steps. Each choice makes all workers wait, so while nothing changes they get rarer.
ADAPT_EVERY, MAX_EVERY = 5, 40


class Pace:
    """Tracks round timings, and chooses each worker's number of local steps.

    The workers of one process share its timings. `own_workers` are the local ones.
    """

    def __init__(self, outer: OuterConfig, pool: gasloc_jax.Pool, own_workers: slice):
        self._outer, self._pool, self._workers, self._local = outer, pool, pool.num_workers, own_workers
        self.local_steps = outer.steps_of_each(self._workers)
        self._last: tuple[float, float] | None = None  # seconds of the last round's local steps and exchange
        self._rounds, self._next_round, self._every = 0, 0, ADAPT_EVERY
        # What this process measured since the last choice: (round, seconds of a step, seconds of an exchange).
        self._timings: list[tuple[int, float, float]] = []
        # Seconds of a step and of the link of every worker, as of the last choice.
        self._step_secs: list[float] = []
        self._link_secs: list[float] = []

    def add(self, round: int, counts: list[int], local_secs: float, exchange_secs: float) -> str | None:
        """Records the times of round number `round`, in which worker n took counts[n] steps.

        With outer.adapt this chooses new local steps every few rounds, and returns a message if they change. Every process
        calls it after every round.
        """
        self._rounds += 1
        self._next_round = round + 1
        if self._rounds == 1:  # its time includes the compilation
            return None
        self._last = (local_secs, exchange_secs)
        if not self._outer.adapt:
            return None
        # The process takes as long as its worker with the most steps.
        self._timings.append((round, local_secs / max(counts[self._local]), exchange_secs))
        if len(self._timings) < self._every:
            return None
        recent = self._timings[-ADAPT_EVERY:]  # Older ones would hide that a link has become slower.
        self._timings = []
        rounds = [number for number, _, _ in recent]
        secs = np.array([(step, exchange) for _, step, exchange in recent], np.float32)
        message = self.choose(rounds, self._gather(secs))
        self._every = ADAPT_EVERY if message else min(2 * self._every, MAX_EVERY)  # back off while stable
        return message

    def steps_of_next_round(self) -> list[int]:
        """Returns each worker's number of local steps in the next round.

        A worker whose partner has a slower link takes fewer steps, so that it comes earlier by the difference.
        """
        if not self._link_secs:
            return list(self.local_steps)
        link = np.array(self._link_secs)
        # An exchange lasts as long as the slowest link among a worker's own and its partners'.
        slowest_link = np.where(self._adjacency(self._next_round), link, 0).max(axis=1)
        early_secs = slowest_link - link
        fewer = np.rint(early_secs / np.array(self._step_secs)).astype(int)
        return np.maximum(np.array(self.local_steps) - fewer, self._outer.fewest_steps).tolist()

    def line(self) -> dict[str, dict[int, float]]:
        """Returns the last round's timings by local worker, or {} in a process's first round, which has compiled."""
        if self._last is None:
            return {}
        workers = range(self._workers)[self._local]
        local_secs, exchange_secs = self._last
        return {
            "local_secs": dict.fromkeys(workers, local_secs),
            "exchange_secs": dict.fromkeys(workers, exchange_secs),
        }

    def choose(self, rounds: list[int], secs: np.ndarray) -> str | None:
        """Sets `local_steps` so that all workers reach the exchange together, and returns a message if they
        change.

        `secs` (W, rounds, 2) has each worker's seconds of one step and of the exchange, in each of the
        numbered `rounds`. The common target is the time that the fastest worker needs for the configured
        steps. It is computed anew each time, since one from an earlier choice or another machine would change
        everybody's steps.
        """
        outer = self._outer
        step_secs = np.median(secs[:, :, 0], axis=1).tolist()
        link_secs = self.link_secs(rounds, secs[:, :, 1]).tolist()
        max_steps = outer.steps_per_round
        adapt = gasloc_jax.AdaptiveLocalSteps(
            nominal=max_steps, minimum=outer.fewest_steps, maximum=max_steps
        )
        self._step_secs, self._link_secs = step_secs, link_secs
        target_secs, before = adapt.common_target(step_secs, link_secs), self.local_steps
        self.local_steps = [
            adapt.choose(count, [step], [exchange], target_secs)
            for count, step, exchange in zip(before, step_secs, link_secs, strict=True)
        ]
        if self.local_steps != before:
            return f"local steps of the workers: {before} -> {self.local_steps}"
        return None

    def link_secs(self, rounds: list[int], exchange_secs: np.ndarray) -> np.ndarray:
        """Estimates the time of each worker's exchange without any wait for peers, (W,), from the measured
        ones, (W, rounds).

        The last of a set of neighbours to arrive does not wait, so this takes the minimum over neighbours and
        rounds.
        """
        shortest = [
            np.where(self._adjacency(number), secs, np.inf).min(axis=1)
            for number, secs in zip(rounds, exchange_secs.T, strict=True)
        ]
        return np.min(shortest, axis=0)

    def _adjacency(self, round: int) -> np.ndarray:
        """Returns a round's symmetric adjacency matrix with self-loops, as bool (W, W)."""
        matrix = self._pool.matrix(round)
        return (matrix != 0) | (matrix.T != 0) | np.eye(self._workers, dtype=bool)

    def get_state(self) -> dict[str, Any]:
        """Returns the state as JSON. All ranks call it after the same round: it gathers up to 320 bytes from each."""
        times = np.array([(step, exchange) for _, step, exchange in self._timings], np.float32).reshape(-1, 2)
        return {
            "local_steps": list(self.local_steps),
            "timed_rounds": [number for number, _, _ in self._timings],
            "secs": self._gather(times).tolist(),  # (W, rounds, 2)
            "step_secs": self._step_secs,
            "link_secs": self._link_secs,
            "next_round": self._next_round,
            "every": self._every,
        }

    def set_state(self, state: Mapping[str, Any]) -> None:
        if len(state["local_steps"]) != self._workers:
            return  # The state is from another number of workers, so these are measured anew.
        self.local_steps = list(state["local_steps"])
        self._step_secs, self._link_secs = list(state["step_secs"]), list(state["link_secs"])
        self._next_round, self._every = state["next_round"], state["every"]
        recent = state["secs"][self._local.start]  # The workers of a process share their timings.
        self._timings = [(number, *secs) for number, secs in zip(state["timed_rounds"], recent, strict=True)]

    def _gather(self, recent: np.ndarray) -> np.ndarray:
        """Gathers each worker's measurements from its first process, as (W, *shape)."""
        if not recent.size:
            return np.zeros((self._workers, *recent.shape), recent.dtype)
        of_processes = all_gather(recent[None])
        first_processes = np.arange(self._workers) * len(of_processes) // self._workers
        return of_processes[first_processes]
