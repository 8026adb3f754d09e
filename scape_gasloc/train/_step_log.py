"""Logs training steps asynchronously, leaving their metrics on the device until they are done.

At most two steps are in flight, and the host waits only for the oldest, so a line appears two steps late. Tokens/s is
measured between completed steps, excluding evaluations and checkpoints.
"""

import collections
import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax

from scape_gasloc.report.metrics import MetricsWriter, NoWriter
from scape_gasloc.report.progress import Progress
from scape_gasloc.train._communication_share import CommunicationShare
from scape_gasloc.train._link_clock import LinkClock
from scape_gasloc.train.schedules import Schedule

_RECENT_STEPS = 20


class RunLog:
    """Turns the measurements of steps into lines of metrics.jsonl and of the progress display."""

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
        collect: Callable[[list[dict[str, Any]]], list[dict[str, Any]]] = jax.device_get,
        peak_share: float | None = None,  # of one token a second
        clock: LinkClock | None = None,
        communication: CommunicationShare | None = None,
    ):
        self._writer, self._progress, self._max_in_flight = writer, progress, in_flight
        self._collect, self._peak_share, self._clock = collect, peak_share, clock
        self._communication = communication
        self._sent: list[float] = []  # bytes of each exchange since `_mark`
        self._simulated: dict[str, float] = {}  # as of the last completed step
        self._tokens_per_step, self._schedule = tokens_per_step, schedule
        self._in_flight: collections.deque[tuple[int, dict[str, Any], float]] = collections.deque()
        self._window: list[tuple[int, dict[str, Any]]] = []  # metrics not yet fetched
        self._fetched: list[dict[str, Any]] = []  # the same on the host, since the last line
        self._due: dict[int, dict[str, Any]] = {}  # extra metrics of steps whose line is not written yet
        self._recent: list[tuple[int, float]] = []  # steps and their losses
        self._paused_secs = 0.0
        self._seen_done: dict[int, float] = {}  # when steps in flight were found complete
        # As of the last line or pause: skipped steps, and the last step that was not skipped.
        self.skipped_in_row, self._skipped, self._last_good_step = 0, skipped, start_step
        self.longest_skip = 0, start_step  # how many steps in a row, and the good step before them
        self._began = time.perf_counter()
        # Each of these is a completed step, the time of its end, and the tokens until then.
        self._start: tuple[int, float, int] = (start_step, self._began, 0)
        self._mark: tuple[int, float, int] | None = None  # of the last line
        self._done = self._start

    def add(self, step: int, measured: dict[str, Any], sent_bytes: float = 0.0) -> None:
        """Queues a 1-based step's metrics, or a round's under its last step, and waits if too many are in flight."""
        self._in_flight.append((step, measured, sent_bytes))
        if self._mark is None:  # the first step of this process waits for the compiler
            self._await_oldest_step()
            self._mark = self._done
            self._progress.note(
                f"first step after {self._done[1] - self._began:.1f} s, compilation included; a line's loss is the "
                "mean since the line before"
            )
        self._timestamp_completed()
        while len(self._in_flight) > self._max_in_flight:
            self._await_oldest_step()

    def line(self, step: int, known: Mapping[str, Any]) -> None:
        """Requests a log line for the step just added, with the extra metrics `known`, which may be on the device."""
        self._due[step] = dict(known)
        if step <= self._done[0]:
            self._write_record(step)

    @property
    def recent_loss(self) -> float | None:
        """Returns the mean loss of the recent steps as of the last line or pause, or None if there were none."""
        return _mean_of_finite([loss for _, loss in self._recent]) if self._recent else None

    def flush(self) -> None:
        """Waits for all steps and writes their lines."""
        while self._in_flight:
            self._await_oldest_step()

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Drains the steps in flight, and excludes the time in the block from tokens/s."""
        self.flush()
        self._fetch_metrics()
        began = time.perf_counter()
        yield
        self._paused_secs += time.perf_counter() - began

    def _timestamp_completed(self, *, oldest: bool = False) -> None:
        """Notes the time of the steps that are found complete. Several at once share the time since the one before.

        With `oldest`, the oldest step in flight is known to be complete.
        """
        done = []
        for i, (step, measured, _) in enumerate(self._in_flight):
            if step not in self._seen_done:
                if not (oldest and i == 0) and not getattr(measured.get("loss"), "is_ready", lambda: False)():
                    break
                done.append(step)
        if done:
            last = max(self._seen_done.values(), default=self._done[1])
            now = time.perf_counter() - self._paused_secs
            for i, step in enumerate(done):
                self._seen_done[step] = last + (now - last) * (i + 1) / len(done)

    def _await_oldest_step(self) -> None:
        """Waits for the oldest step in flight, advances the clocks, and writes the step's line if one is due."""
        jax.block_until_ready(self._in_flight[0][1])
        self._timestamp_completed(oldest=True)
        step, measured, sent_bytes = self._in_flight.popleft()
        tokens = measured.get("tokens", self._tokens_per_step)
        now = self._seen_done.pop(step)
        if self._clock is not None:
            secs = None if self._mark is None else now - self._done[1]
            self._simulated = self._clock.add(measured.get("local_steps", 1), sent_bytes, secs)
        if self._mark is not None:
            self._sent.append(sent_bytes)
        self._done = (step, now, self._done[2] + tokens)
        self._window.append((step, measured))
        if step in self._due:
            self._write_record(step)

    def _fetch_metrics(self) -> None:
        """Copies completed steps' metrics to the host and counts skips. It may communicate, so all ranks must call it."""
        if not self._window:
            return
        numbers, measurements = zip(*self._window, strict=True)
        self._window = []
        window = self._collect(list(measurements))
        for number, measured in zip(numbers, window, strict=True):
            skipped = int(measured["skipped"])
            # In rounds, single workers may skip steps while others train: `nothing_sound` says that all of them did.
            if measured.pop("nothing_sound", skipped > self._skipped):
                self.skipped_in_row += 1
                self.longest_skip = max(self.longest_skip, (self.skipped_in_row, self._last_good_step))
            else:
                self.skipped_in_row, self._last_good_step = 0, number
            self._skipped = skipped
        self._fetched += window
        losses = [*self._recent, *((n, float(x["loss"])) for n, x in zip(numbers, window, strict=True))]
        self._recent = [(number, loss) for number, loss in losses if number > numbers[-1] - _RECENT_STEPS]

    def _write_record(self, step: int) -> None:
        """Writes the line of `step` from the metrics since the last line, and starts the next window."""
        self._fetch_metrics()
        known, window = jax.device_get(self._due.pop(step)), self._fetched
        self._fetched = []
        since = self._mark or self._start
        if since[0] == step:  # the first step has no other before it: its time includes the compilation
            since = self._start
        last, secs = dict(window[-1]), max(self._done[1] - since[1], 1e-9)
        last.pop("tokens", None)
        record = {
            "step": step,
            "loss": last["loss"],
            "loss_mean": _mean_of_finite([float(measured["loss"]) for measured in window]),
            # The schedule goes by the optimizer's updates, and a skipped step makes none.
            "lr": self._schedule(int(last.pop("updates", step - int(last["skipped"]))) - 1),
            "tokens_per_sec": (self._done[2] - since[2]) / secs,
            **{name: value for name, value in last.items() if name != "loss"},
            **known,
            **self._simulated,
        }
        if self._peak_share is not None:
            record["flops_utilisation"] = record["tokens_per_sec"] * self._peak_share
        record = {name: value.item() if hasattr(value, "item") else value for name, value in record.items()}
        if self._communication and self._sent:
            record |= self._communication.metrics(record, step - since[0], secs, self._sent)
        self._mark, self._sent = self._done, []
        self._writer.write(record)
        self._progress.update(record)
        if self._communication and (advice := self._communication.advice(record)):
            self._progress.note(advice)


def _mean_of_finite(losses: list[float]) -> float:
    """Returns the mean of the finite losses, or NaN if there are none."""
    finite = [loss for loss in losses if math.isfinite(loss)]
    return math.fsum(finite) / len(finite) if finite else math.nan
