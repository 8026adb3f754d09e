"""Models the workers' links and machines, and the time that messages take between them.

Each worker has an upload and a download link. A phase is a set of messages in which a worker sends at most once and
receives at most once; every collective is a chain of phases. A worker starts its next phase when its own last one has
ended. So the times of each phase follow from those of the phase before, for all workers at once, without a queue of events.
"""

import dataclasses
import math
from typing import Any

import numpy as np

PerWorker = float | tuple[float, ...]


def tcp_share(mtu_bytes: int = 1500) -> float:
    """Returns the TCP payload fraction of a full Ethernet frame. Framing adds 14 bytes, and headers take 52."""
    return (mtu_bytes - 52) / (mtu_bytes + 14)


def _per_worker(name: str, value: PerWorker, workers: int) -> np.ndarray:
    """Broadcasts a scalar or per-worker tuple to float64 (W,)."""
    if isinstance(value, tuple) and len(value) != workers:
        raise ValueError(
            f"{name} must be one number or one for each of {workers} workers, got {len(value)} numbers. Give each worker "
            "its own, or all the same."
        )
    return np.broadcast_to(np.asarray(value, np.float64), (workers,)).copy()


def _check_nonnegative(settings: Any, names: tuple[str, ...], *, positive: bool = False) -> None:
    for name in names:
        values = getattr(settings, name)
        for value in values if isinstance(values, tuple) else (values,):
            if not (math.isfinite(value) and (value > 0 if positive else value >= 0)):
                raise ValueError(
                    f"{name} must be finite and {'> 0' if positive else '>= 0'}, got {value!r}. "
                    f"Units: {name.rpartition('_')[2]}."
                )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Network:
    """Describes the workers' links. A number applies to all workers, and a tuple has one number for each.

    Attributes:
      upload_bits: bit/s of a worker's link, in each direction and in both at once. A message travels at the rate of the
        slower of its two links.
      upload_latency_secs: added to the arrival of each message that a worker sends, without occupying a link.
      payload_fraction: share of the bits that is payload; `tcp_share()` for TCP over Ethernet.

    Raises:
      ValueError: a number is out of range.
    """

    upload_bits: PerWorker
    upload_latency_secs: PerWorker = 0.0
    payload_fraction: float = 1.0

    def __post_init__(self) -> None:
        _check_nonnegative(self, ("upload_bits", "payload_fraction"), positive=True)
        _check_nonnegative(self, ("upload_latency_secs",))
        if self.payload_fraction > 1:
            raise ValueError(
                f"payload_fraction must be in (0, 1], got {self.payload_fraction}. 1 means no headers."
            )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Machine:
    """Describes the workers' compute times. A number applies to all workers, and a tuple has one for each.

    Attributes:
      forward_secs, backward_secs: for one step on the worker's shard of the batch.
      update_secs: for the optimizer in a step.
      outer_secs: for the outer optimizer in a round.
      overlap: gather the masks during forward and backward pass, instead of before them.

    Raises:
      ValueError: a number is negative or not finite.
    """

    forward_secs: PerWorker = 0.0
    backward_secs: PerWorker = 0.0
    update_secs: PerWorker = 0.0
    outer_secs: PerWorker = 0.0
    overlap: bool = True

    def __post_init__(self) -> None:
        _check_nonnegative(self, tuple(f.name for f in dataclasses.fields(self) if f.name != "overlap"))

    def secs(self, name: str, workers: int) -> np.ndarray:
        """Returns the seconds of "forward", "backward", "update" or "outer", as float64 (W,)."""
        return _per_worker(f"{name}_secs", getattr(self, f"{name}_secs"), workers)

    def compute_secs(self, workers: int) -> np.ndarray:
        """Returns the seconds of the forward and backward pass together, as float64 (W,)."""
        return self.secs("forward", workers) + self.secs("backward", workers)


class Links:
    """Simulates the links of W workers, and counts the traffic on each.

    Attributes:
      rate, latency: each link's payload bytes per second and its seconds, float64 (W,).
      sent_bytes, received_bytes: bytes over each upload and each download link, float64 (W,).
      own_secs: the time that each worker's messages would have taken if only its own links limited them, float64 (W,).
    """

    def __init__(self, network: Network, workers: int):
        self.workers = workers
        self.rate = _per_worker("upload_bits", network.upload_bits, workers) * (network.payload_fraction / 8)
        self.latency = _per_worker("upload_latency_secs", network.upload_latency_secs, workers)
        self.sent_bytes, self.received_bytes, self.own_secs = np.zeros((3, workers))
        self.alike = np.ptp(self.rate) == np.ptp(self.latency) == 0

    def phases(
        self, ready: np.ndarray, source: np.ndarray, destination: np.ndarray, message_bytes: float, count: int
    ) -> np.ndarray:
        """Simulates `count` phases in a row, in each of which every worker sends to one that does not send to it.

        Workers with equal links that begin together also end each phase together, so one phase is simulated and multiplied.
        """
        begin_together = np.ptp(ready) == 0
        if not (self.alike and begin_together) or count < 2:
            for _ in range(count):
                ready = self.phase(ready, source, destination, message_bytes)
            return ready
        counters = (self.sent_bytes, self.received_bytes, self.own_secs)
        before = [x.copy() for x in counters]
        secs = self.phase(np.zeros(self.workers), source, destination, message_bytes)
        for x, old in zip(counters, before, strict=True):
            x += (count - 1) * (x - old)  # in place, for the other phases
        return ready + count * secs

    def phase(
        self, ready: np.ndarray, source: np.ndarray, destination: np.ndarray, message_bytes: float
    ) -> np.ndarray:
        """Simulates one phase. Returns the time when each worker has sent and received, float64 (W,).

        Args:
          ready: the time when each worker can begin, float64 (W,). A message leaves when both of its workers can begin.
          source, destination: workers of each message, int (M,); no worker occurs twice in either.
          message_bytes: size of each message.
        """
        start = np.maximum(ready[source], ready[destination])
        sent = start + message_bytes / np.minimum(self.rate[source], self.rate[destination])
        arrived = sent + self.latency[source]
        end = ready.copy()
        end[source] = np.maximum(end[source], sent)
        end[destination] = np.maximum(end[destination], arrived)

        self.sent_bytes[source] += message_bytes
        self.received_bytes[destination] += message_bytes
        # What the worker's own link alone would have taken, in both directions at once.
        local = np.zeros(self.workers)
        local[source] = message_bytes / self.rate[source]
        incoming = message_bytes / self.rate[destination] + (arrived - sent)
        local[destination] = np.maximum(local[destination], incoming)
        self.own_secs += local
        return end
