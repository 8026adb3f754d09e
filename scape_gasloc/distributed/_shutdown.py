"""Coordinates shutdown, so that a signal to any process stops all of them at the same step.

All processes pass the same sync points: the start of each step, round or evaluation batch. A collective may follow each, so
none can leave alone. After a signal, rank 0 asks how many points each has passed. They wait at their next one until rank 0
names the first point that no process has passed, and stop there.

JAX's `reached_preemption_sync_point` handles only SIGTERM, does not tell the others which signal it was, and cannot end a
run whose first step is still compiling.
"""

import threading
from collections.abc import Callable
from typing import Any

from scape_gasloc._signals import StopSignals
from scape_gasloc.distributed._peers import Peers


class StopCoordinator:
    """Decides at each sync point whether all processes stop there.

    `peers` is None for a single process. `leave(signal_number)` exits at once, and is called when nothing would be lost.
    """

    def __init__(
        self, signals: StopSignals, peers: Peers | None, leave: Callable[[int], Any] = lambda number: None
    ):
        self._signals, self._peers, self._leave = signals, peers, leave
        self._changed = threading.Condition()
        self.passed = 0  # sync points
        self._awaits_stop_point = False  # process 0 has asked, and not yet said where to stop
        self._stop_point: int | None = None  # the sync point to stop at
        self._signal_number: int | None = None  # of the signal
        self._nothing_to_save = False
        self._answers: dict[int, tuple[int, bool]] = {}  # in process 0
        self.received: int | None = None
        if peers is not None:
            peers.on("stop wanted", lambda index, message: self._query_progress(message["number"]))
            peers.on("how far", lambda index, message: self._report_progress())
            peers.on("so far", lambda index, message: self._collect_progress(index, message))
            peers.on("stop at", lambda index, message: self._set_stop_point(message))

    @property
    def exit_code(self) -> int:
        """Returns the shell's exit code for the received signal, or 0 without one."""
        return 0 if self.received is None else 128 + self.received

    def nothing_to_save(self, is_so: bool) -> None:
        """Sets whether this process has no unsaved work. If no process has any, a signal ends them all at once."""
        with self._changed:
            self._nothing_to_save = is_so

    def request_stop(self, number: int) -> None:
        """Reacts to signal `number` in this process: by a stop at a sync point, or at once if nothing would be lost."""
        if self._peers is not None:  # Process 0 decides for all, and `_set_stop_point` gets its answer.
            self._peers.send_to_first("stop wanted", number=number)
            return
        with self._changed:
            can_leave_at_once = self._nothing_to_save
        if can_leave_at_once:  # Otherwise `should_stop` finds the signal at the next sync point.
            self._leave(number)

    def should_stop(self) -> bool:
        """Returns whether to stop at this sync point. All processes call it equally often. Once true, it stays true."""
        if self._peers is None:
            self.received = self._signals.received
            return self.received is not None
        with self._changed:
            # After telling process 0 how far it is, this process must not get further until the stop point is known.
            while self._awaits_stop_point and self._stop_point is None:
                self._changed.wait()
            if self._stop_point is not None and self.passed >= self._stop_point:
                self.received = self._signal_number
                return True
            self.passed += 1
            return False

    def _query_progress(self, number: int) -> None:
        """Asks all ranks how many sync points they have passed. It runs on rank 0, for the first signal only."""
        with self._changed:
            if self._signal_number is not None:
                return
            self._signal_number = number
        assert self._peers is not None
        self._peers.broadcast("how far")

    def _report_progress(self) -> None:
        with self._changed:
            self._awaits_stop_point = True
            passed, nothing = self.passed, self._nothing_to_save
        assert self._peers is not None
        self._peers.send_to_first("so far", passed=passed, nothing=nothing)

    def _collect_progress(self, index: int, message: dict[str, Any]) -> None:
        """Records a rank's progress on rank 0, and broadcasts the stop point once all have answered."""
        assert self._peers is not None
        self._answers[index] = message["passed"], message["nothing"]
        if len(self._answers) == len(self._peers.others) + 1:
            passed, nothing_to_save = zip(*self._answers.values(), strict=True)
            self._peers.broadcast(
                "stop at", place=max(passed), number=self._signal_number, leave=all(nothing_to_save)
            )

    def _set_stop_point(self, message: dict[str, Any]) -> None:
        if message["leave"]:
            self._leave(message["number"])
        with self._changed:
            self._stop_point, self._signal_number = message["place"], message["number"]
            self._changed.notify_all()
