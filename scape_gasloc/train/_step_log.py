"""Logs training steps asynchronously, leaving their metrics on the device until they are done.

At most two steps are in flight, and the host waits only for the oldest, so a line appears two steps late. Tokens/s is
measured between completed steps, excluding evaluations and checkpoints.

In rounds, no process waits for the others' metrics. Rank 0 writes a line when all have arrived, and publishes the run's
`Health`. All processes act on that `max_lead` rounds after the line, so that they decide alike, whatever their timing.
"""

import collections
import contextlib
import json
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax

from _scape_common.hosts.texts import broadcast_text
from scape_gasloc.report.metrics import MetricsWriter, NoWriter
from scape_gasloc.report.progress import Progress
from scape_gasloc.train._communication_share import CommunicationShare
from scape_gasloc.train._health import Health, mean_of_finite
from scape_gasloc.train._link_clock import LinkClock
from scape_gasloc.train.method import NEW_TOKENS, Collected
from scape_gasloc.train.schedules import Schedule


class _Interval(NamedTuple):
    """Holds what this process has measured since the line before. `sent` has the bytes of each exchange."""

    steps: int
    secs: float
    tokens: int
    sent: list[float]
    simulated: dict[str, float]


class _Mark(NamedTuple):
    """Holds a completed step, the time of its end without pauses, and the tokens until then."""

    step: int
    secs: float
    tokens: int


class _Window(NamedTuple):
    """Holds the metrics of some steps, which were collected after so many `advances`, and end a line with an `interval`."""

    advances: int
    steps: tuple[int, ...]
    metrics: Collected
    interval: _Interval | None


class RunLog:
    """Turns the measurements of steps into lines of metrics.jsonl and of the progress display.

    Attributes:
      health: as of the last pause, or of the last line that is `max_lead` advances old. It is equal on all processes.
    """

    def __init__(
        self,
        writer: MetricsWriter | NoWriter,
        progress: Progress,
        *,
        tokens_per_step: int,
        schedule: Schedule,
        start_step: int = 0,
        skipped: int = 0,
        in_flight: int = 2,  # enough to hide the host's work, few enough to stop quickly
        collect: Callable[[list[dict[str, Any]]], Collected],
        max_lead: int = 0,
        mfu_per_token: float | None = None,  # the model FLOPs utilization at one token a second
        clock: LinkClock | None = None,
        communication: CommunicationShare | None = None,
    ):
        self._writer, self._progress, self._max_in_flight = writer, progress, in_flight
        self._collect, self._mfu_per_token, self._clock = collect, mfu_per_token, clock
        self._communication = communication
        self._sent: list[float] = []  # bytes of each exchange since `_line_start`
        self._simulated: dict[str, float] = {}  # as of the last completed step
        self._tokens_per_step, self._schedule = tokens_per_step, schedule
        self._in_flight: collections.deque[tuple[int, dict[str, Any], float]] = collections.deque()
        self._window: list[tuple[int, dict[str, Any]]] = []  # metrics not yet fetched
        self._fetched: list[dict[str, Any]] = []  # the same on the host, since the last line
        # Extra metrics of steps whose line is not written yet.
        self._requested_lines: dict[int, dict[str, Any]] = {}
        self._arriving: collections.deque[_Window] = collections.deque()
        self._advances, self._max_lead = 0, max_lead
        self._paused_secs = 0.0
        self._finish_times: dict[int, float] = {}  # when steps in flight were found complete
        self.health = self._newest_health = Health(skipped, start_step)
        # Each entry has the number of its window's advances.
        self._pending_health: collections.deque[tuple[int, Health]] = collections.deque()
        self._began = time.perf_counter()
        self._start = _Mark(start_step, self._began, 0)
        self._line_start: _Mark | None = None  # the last line's step, or the first step once that is done
        self._done = self._start  # the newest completed step

    def add(self, step: int, measured: dict[str, Any], sent_bytes: float = 0.0) -> None:
        """Queues the on-device metrics of `step`, and waits if too many steps are in flight.

        Steps count from 1. A round is queued under its last step.
        """
        self._in_flight.append((step, measured, sent_bytes))
        self._advances += 1
        if self._line_start is None:  # the first step of this process waits for the compiler
            self._await_oldest_step()
            self._line_start = self._done
            self._progress.note(
                f"first step after {self._done.secs - self._began:.1f} s, compilation included; a line's loss is the "
                "mean since the line before"
            )
        self._timestamp_completed()
        while len(self._in_flight) > self._max_in_flight:
            self._await_oldest_step()
        self._receive(self._max_lead)

    def line(self, step: int, known: Mapping[str, Any]) -> None:
        """Requests a log line for the step just added, with the extra metrics `known`, which may be on the device."""
        self._requested_lines[step] = dict(known)
        if step <= self._done.step:  # else `_await_oldest_step` ends the line
            self._end_line(step)

    def flush(self) -> None:
        """Waits for all steps and writes their lines."""
        while self._in_flight:
            self._await_oldest_step()
        self.synchronize()

    def synchronize(self) -> None:
        """Waits for the metrics that other processes still owe. All processes call it after the same step."""
        self._receive(0)

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Drains the steps in flight, and excludes the time in the block from tokens/s."""
        self.flush()
        self._collect_window(None)
        self.synchronize()
        began = time.perf_counter()
        yield
        self._paused_secs += time.perf_counter() - began

    def _timestamp_completed(self, *, oldest: bool = False) -> None:
        """Records the finish time of each step in flight that has completed since the last call, without
        blocking.

        If there are several, their times are spread evenly over that interval. `oldest` says that the caller
        has waited for the oldest step.
        """
        done = []
        for i, (step, measured, _) in enumerate(self._in_flight):
            if step in self._finish_times:
                continue
            # A round has no loss here, and counts as complete only when it is the oldest.
            loss: Any = measured.get("loss")
            is_complete = (oldest and i == 0) or (hasattr(loss, "is_ready") and loss.is_ready())
            if not is_complete:
                break
            done.append(step)
        if done:
            last = max(self._finish_times.values(), default=self._done.secs)
            now = time.perf_counter() - self._paused_secs
            for i, step in enumerate(done):
                self._finish_times[step] = last + (now - last) * (i + 1) / len(done)

    def _await_oldest_step(self) -> None:
        """Waits for the oldest step in flight, advances the clocks, and writes the step's line if one is due."""
        jax.block_until_ready(self._in_flight[0][1])
        self._timestamp_completed(oldest=True)
        step, measured, sent_bytes = self._in_flight.popleft()
        tokens = measured.get(NEW_TOKENS, self._tokens_per_step)
        now = self._finish_times.pop(step)
        is_first = self._line_start is None  # The first step's time and bytes do not count for a rate.
        if self._clock is not None:
            secs = None if is_first else now - self._done.secs
            self._simulated = self._clock.add(measured.get("local_steps", 1), sent_bytes, secs)
        if not is_first:
            self._sent.append(sent_bytes)
        self._done = _Mark(step, now, self._done.tokens + tokens)
        self._window.append((step, measured))
        if step in self._requested_lines:
            self._end_line(step)

    def _end_line(self, step: int) -> None:
        """Closes the logging interval that ends at `step`, whose line is written once its metrics reach the
        host.
        """
        _, measured = self._window[-1]
        self._window[-1] = step, measured | self._requested_lines.pop(step)
        since = self._line_start or self._start
        if since.step == step:  # the first step has no other before it: its time includes the compilation
            since = self._start
        secs = max(self._done.secs - since.secs, 1e-9)  # Rates divide by it.
        tokens = self._done.tokens - since.tokens
        self._collect_window(_Interval(step - since.step, secs, tokens, self._sent, self._simulated))
        self._line_start, self._sent = self._done, []
        self._receive(self._max_lead)

    def _collect_window(self, interval: _Interval | None) -> None:
        """Starts to bring the metrics of the completed steps to the host. With an `interval`, they end a line."""
        if self._window:
            steps, measurements = zip(*self._window, strict=True)
            self._arriving.append(_Window(self._advances, steps, self._collect(list(measurements)), interval))
            self._window = []

    def _receive(self, lead: int) -> None:
        """Takes in the metrics that have reached the host: it updates the run's health, and writes the lines
        that they end.

        It blocks for the metrics that were collected at least `lead` steps or rounds ago, so 0 waits for all
        of them.
        """
        due, windows = self._advances - lead, self._arriving
        while windows and (windows[0].advances <= due or windows[0].metrics.has_arrived()):
            window, health = windows.popleft(), self._newest_health
            records = window.metrics.records()  # With a `max_lead`, only rank 0 gets any.
            for step, measured in zip(window.steps, records, strict=bool(records)):
                health = health.after(step, measured)
            if self._max_lead:  # The other ranks take rank 0's result.
                health = Health(*json.loads(broadcast_text("health", json.dumps(health))))
            self._newest_health = health
            self._pending_health.append((window.advances, health))
            self._fetched += records
            if records and window.interval:
                self._write_record(window.steps[-1], window.interval)
        # A result takes effect only when it is due, so that all processes act on it after the same advance.
        while self._pending_health and self._pending_health[0][0] <= due:
            _, self.health = self._pending_health.popleft()

    def _write_record(self, step: int, interval: _Interval) -> None:
        """Writes the line of `step` from the metrics since the last line."""
        window, self._fetched = self._fetched, []
        last = {name: x for name, x in window[-1].items() if name not in (NEW_TOKENS, "nothing_sound")}
        # The schedule goes by the optimizer's updates, and a skipped step makes none.
        updates = int(last.pop("updates", step - int(last["skipped"])))
        record = {
            "step": step,
            "loss": last["loss"],
            "loss_mean": mean_of_finite([float(measured["loss"]) for measured in window]),
            "lr": self._schedule(updates - 1),
            "tokens_per_sec": interval.tokens / interval.secs,
            **last,
            **interval.simulated,
        }
        if self._mfu_per_token is not None:
            record["flops_utilisation"] = record["tokens_per_sec"] * self._mfu_per_token
        record = {name: value.item() if hasattr(value, "item") else value for name, value in record.items()}
        if self._communication and interval.sent:
            record |= self._communication.metrics(record, interval.steps, interval.secs, interval.sent)
        self._writer.write(record)
        self._progress.update(record)
        if self._communication and (advice := self._communication.advice(record)):
            self._progress.note(advice)
