"""Models the workers' links and machines, and the time that messages take between them.

Each worker has an upload and a download link. A phase is a set of messages in which a worker sends at most once and
receives at most once; every collective is a chain of phases. A worker starts its next phase when its own last one has
ended. So the times of each phase follow from those of the phase before, for all workers at once, without a queue of events.
"""

import dataclasses
import math
from typing import Any, Literal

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
      upload_bits: bit/s of a worker's link to the others.
      download_bits: bit/s of its link from the others, by default `upload_bits`. A message travels at the rate of the slower
        of its two links. A worker can send and receive at the same time.
      upload_latency_secs, download_latency_secs: added to the arrival of each message, without occupying a link.
      duplex: if False, two workers that send to each other in the same phase do so one after the other, the one with the
        lower number first. gloo's exchange of a pair over one socket mostly behaves like this: 8 MB over 100 Mbit/s took
        1.27 s, and 0.64 s in the good case.
      payload_fraction: share of the bits that is payload; `tcp_share()` for TCP over Ethernet.
      algorithm: an all-reduce goes around a ring, or up and down a tree.

    Raises:
      ValueError: a number is out of range, or the algorithm is unknown.
    """

    upload_bits: PerWorker
    download_bits: PerWorker | None = None
    upload_latency_secs: PerWorker = 0.0
    download_latency_secs: PerWorker = 0.0
    duplex: bool = True
    payload_fraction: float = 1.0
    algorithm: Literal["ring", "tree"] = "ring"

    def __post_init__(self) -> None:
        _check_nonnegative(self, ("upload_bits", "payload_fraction"), positive=True)
        if self.download_bits is not None:
            _check_nonnegative(self, ("download_bits",), positive=True)
        _check_nonnegative(self, ("upload_latency_secs", "download_latency_secs"))
        if self.payload_fraction > 1:
            raise ValueError(
                f"payload_fraction must be in (0, 1], got {self.payload_fraction}. 1 means no headers."
            )
        if self.algorithm not in ("ring", "tree"):
            raise ValueError(f"algorithm must be 'ring' or 'tree', got {self.algorithm!r}. Use one of these.")

    def bytes_per_sec(self, workers: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns the upload and download payload rates, as float64 (W,) each."""
        scale = self.payload_fraction / 8
        up = _per_worker("upload_bits", self.upload_bits, workers)
        down = up if self.download_bits is None else _per_worker("download_bits", self.download_bits, workers)
        return up * scale, down * scale

    def latency_secs(self, workers: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns the upload and download latencies, as float64 (W,) each."""
        return (
            _per_worker("upload_latency_secs", self.upload_latency_secs, workers),
            _per_worker("download_latency_secs", self.download_latency_secs, workers),
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Machine:
    """Describes the workers' compute times. A number applies to all workers, and a tuple has one for each.

    Attributes:
      forward_secs, backward_secs: for one step on the worker's shard of the batch.
      update_secs: for the optimizer in a step.
      outer_secs: for the outer optimizer in a round.
      message_secs: before each message leaves.
      byte_secs: for each received byte, to sum and copy it.
      overlap: gather the masks during forward and backward pass, instead of before them.

    Raises:
      ValueError: a number is negative or not finite.
    """

    forward_secs: PerWorker = 0.0
    backward_secs: PerWorker = 0.0
    update_secs: PerWorker = 0.0
    outer_secs: PerWorker = 0.0
    message_secs: float = 0.0
    byte_secs: float = 0.0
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
      sent_bytes, received_bytes: bytes over each upload and each download link, float64 (W,).
      own_secs: the time that each worker's messages would have taken if only its own links limited them, float64 (W,).
    """

    def __init__(self, network: Network, workers: int, machine: Machine | None = None):
        if workers < 1:
            raise ValueError(f"workers must be at least 1, got {workers}. One worker has nobody to send to.")
        machine = machine or Machine()
        self.network, self.workers = network, workers
        self.up, self.down = network.bytes_per_sec(workers)
        self.leaving, self.arriving = network.latency_secs(workers)
        self.message_secs, self.byte_secs = machine.message_secs, machine.byte_secs
        self.sent_bytes, self.received_bytes, self.own_secs = np.zeros((3, workers))
        self.alike = all(np.ptp(x) == 0 for x in (self.up, self.down, self.leaving, self.arriving))

    def phases(
        self, ready: np.ndarray, source: np.ndarray, destination: np.ndarray, message_bytes: float, count: int
    ) -> np.ndarray:
        """Simulates `count` phases in a row, in each of which every worker sends to one that does not send to it.

        Workers with equal links that begin together also end each phase together, so one phase is simulated and multiplied.
        """
        if not self.alike or np.ptp(ready) or count < 2:
            for _ in range(count):
                ready = self.phase(ready, source, destination, message_bytes)
            return ready
        counters = (self.sent_bytes, self.received_bytes, self.own_secs)
        before = [x.copy() for x in counters]
        secs = self.phase(np.zeros(self.workers), source, destination, message_bytes)
        for x, old in zip(counters, before, strict=True):
            x += (count - 1) * (x - old)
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
        secs = message_bytes / np.minimum(self.up[source], self.down[destination]) + self.message_secs
        start = np.maximum(ready[source], ready[destination])
        mutual = np.zeros(len(source), bool)
        if not self.network.duplex:
            message_of = np.full(self.workers, -1)  # number of the message that a worker sends
            message_of[source] = np.arange(len(source))
            reply = message_of[destination]
            mutual = (reply >= 0) & (destination[reply] == source)
            start = np.where(mutual & (source > destination), start + secs[reply], start)
        sent = start + secs
        arrived = sent + self.leaving[source] + self.arriving[destination] + self.byte_secs * message_bytes
        end = ready.copy()
        end[source] = np.maximum(end[source], sent)
        end[destination] = np.maximum(end[destination], arrived)

        self.sent_bytes[source] += message_bytes
        self.received_bytes[destination] += message_bytes
        # What the worker's own links alone would have taken: both directions at once, or in turns for a mutual pair.
        local = np.zeros(self.workers)
        local[source] = message_bytes / self.up[source] + self.message_secs
        incoming = message_bytes / self.down[destination] + (arrived - sent)
        outgoing = local[destination]
        local[destination] = np.where(mutual, outgoing + incoming, np.maximum(outgoing, incoming))
        self.own_secs += local
        return end
