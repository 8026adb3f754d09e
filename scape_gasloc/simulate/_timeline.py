"""Simulates steps and rounds of W workers over time: compute, exchange, update, and waiting for others."""

import dataclasses
from collections.abc import Sequence

import numpy as np

from scape_gasloc.network import _collectives as collectives
from scape_gasloc.network._links import Links, Machine
from scape_gasloc.simulate._methods import Exchange


@dataclasses.dataclass(frozen=True)
class Segment:
    """Records what a worker did from `start` to `end`, in seconds.

    `kind` is forward, backward, local (steps), wait, exchange, update, or beside: communication during the compute, which is
    that of masks and of exchanges with a delay.
    """

    worker: int
    start: float
    end: float
    kind: str


@dataclasses.dataclass
class Run:
    """Holds the result of a simulation. Arrays are per-worker totals, float64 (W,), unless stated otherwise.

    Attributes:
      ends: (N, W), the time when each worker ended each step or round.
      idle_secs: time in which a worker neither computed nor moved its bytes as fast as its own links could.
      sent_bytes, received_bytes: bytes that passed each link.
      timeline: what each worker did when; empty unless recorded.
      exchange_bytes: what the busiest worker sends in one exchange, computed analytically.
    """

    ends: np.ndarray
    compute_secs: np.ndarray
    update_secs: np.ndarray
    idle_secs: np.ndarray
    sent_bytes: np.ndarray
    received_bytes: np.ndarray
    timeline: list[Segment]
    exchange_bytes: int = 0

    @property
    def secs(self) -> float:
        """Returns the steady-state seconds per step or round of the slowest worker, excluding the first."""
        done = self.ends.max(axis=1)
        return float(done[0] if len(done) == 1 else (done[-1] - done[0]) / (len(done) - 1))

    @property
    def exposed_secs(self) -> np.ndarray:
        """Returns the time in which each worker neither computed nor updated, including idle time."""
        return self.ends[-1] - self.compute_secs - self.update_secs

    @property
    def idle_share(self) -> np.ndarray:
        """Returns `idle_secs` as a fraction of each worker's total time."""
        return self.idle_secs / np.maximum(self.ends[-1], np.finfo(np.float64).tiny)


class _Timeline:
    """Records what the workers do from one point in time to the next."""

    def __init__(self, links: Links, exchange: Exchange, record: bool):
        self.links, self.exchange_bytes, self.record = links, exchange.sent_bytes, record
        self.segments: list[Segment] = []
        self.idle_secs = np.zeros(links.workers)
        self.own_secs = links.own_secs.copy()

    def add_segments(self, kind: str, start: np.ndarray, end: np.ndarray) -> None:
        if self.record:
            for worker, (a, b) in enumerate(zip(start.tolist(), end.tolist(), strict=True)):
                if b > a:
                    self.segments.append(Segment(worker, a, b, kind))

    def add_exposed(self, start: np.ndarray, end: np.ndarray) -> None:
        """Records that each worker only communicates from `start` to `end`, both (W,).

        The last part of that is its own transfer, which takes what its links have worked since the last call. Before that
        it waits for others, which counts as idle.
        """
        transfer_secs = self.links.own_secs - self.own_secs  # since the last call
        begin = np.maximum(start, end - transfer_secs)
        self.own_secs = self.links.own_secs.copy()
        self.idle_secs += begin - start
        self.add_segments("wait", start, begin)
        self.add_segments("exchange", begin, end)

    def to_run(self, ends: list[np.ndarray], compute_secs: np.ndarray, update_secs: np.ndarray) -> Run:
        passed = self.links.sent_bytes, self.links.received_bytes
        secs = compute_secs, update_secs, self.idle_secs
        return Run(np.stack(ends), *secs, *passed, self.segments, self.exchange_bytes)


def run_steps(links: Links, machine: Machine, exchange: Exchange, steps: int, *, record: bool = False) -> Run:
    """Simulates `steps` data-parallel steps. All times are arrays (W,).

    A step all-gathers the masks, if there are any, before or beside the forward and backward passes. Then come the
    gradients' collectives and the update.
    """
    workers = links.workers
    forward, backward = machine.secs("forward", workers), machine.secs("backward", workers)
    update = machine.secs("update", workers)
    timeline = _Timeline(links, exchange, record)
    now, ends = np.zeros(workers), []
    for _ in range(steps):
        gathered_at = collectives.ring_all_gather(links, now, exchange.gathered_bytes)
        if machine.overlap:
            timeline.add_segments("beside", now, gathered_at)
        else:
            timeline.add_exposed(now, gathered_at)
            now = gathered_at
        timeline.add_segments("forward", now, now + forward)
        computed_at = now + forward + backward
        timeline.add_segments("backward", now + forward, computed_at)
        ready_at = np.maximum(gathered_at, computed_at)
        timeline.add_exposed(computed_at, ready_at)
        scattered_at = ready_at
        if exchange.scattered_bytes:
            scattered_at = collectives.ring_reduce_scatter(links, ready_at, exchange.scattered_bytes)
        reduced_at = collectives.ring_all_reduce(links, scattered_at, exchange.reduced_bytes)
        if exchange.late_bytes:
            reduced_at = collectives.ring_all_gather(links, reduced_at, exchange.late_bytes)
        timeline.add_exposed(ready_at, reduced_at)
        now = reduced_at + update
        timeline.add_segments("update", reduced_at, now)
        ends.append(now)
    return timeline.to_run(ends, steps * (forward + backward), steps * update)


def run_rounds(
    links: Links,
    machine: Machine,
    exchange: Exchange,
    local_steps: Sequence[int],
    rounds: int,
    *,
    delay: int = 0,
    record: bool = False,
) -> Run:
    """Simulates rounds: the local steps of each worker, then an exchange over the graph of that round.

    With a delay of D, a round begins with the exchange of the last round's result, during its first D steps. The first round
    has no such result, and exchanges all the same.
    """
    workers, pool = links.workers, exchange.pool
    assert pool is not None

    def exchange_from(ready: np.ndarray, number: int) -> np.ndarray:
        """Returns when each worker has finished the exchange of round `number`."""
        if exchange._has_sample:  # int4 sends a short message first, which here costs only its latency.
            ready = collectives.along_graph(links, ready, pool.graph(number), 0)
        return collectives.gossip_round(links, ready, pool, number, exchange.sent_bytes, exchange.halves)

    step_secs = machine.compute_secs(workers) + machine.secs("update", workers)
    outer, steps = machine.secs("outer", workers), np.asarray(local_steps, np.float64)
    timeline = _Timeline(links, exchange, record)
    now, ends = np.zeros(workers), []
    for number in range(rounds):
        if delay == 0:
            stepped = now + steps * step_secs
            timeline.add_segments("local", now, stepped)
            done = exchange_from(stepped, number)
            timeline.add_exposed(stepped, done)
        else:
            arrived = exchange_from(now, number)
            timeline.add_segments("beside", now, arrived)
            delay_ends = now + delay * step_secs
            timeline.add_segments("local", now, delay_ends)
            resumed = np.maximum(delay_ends, arrived)
            timeline.add_exposed(delay_ends, resumed)
            done = resumed + (steps - delay) * step_secs
            timeline.add_segments("local", resumed, done)
        now = done + outer
        timeline.add_segments("update", done, now)
        ends.append(now)
    update_secs = rounds * (steps * machine.secs("update", workers) + outer)
    return timeline.to_run(ends, rounds * steps * machine.compute_secs(workers), update_secs)
