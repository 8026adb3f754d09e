"""Coordinated shutdown: a signal to any process stops all of them at the same step.

All processes of a run pass the same places: the start of each step or round, and of each batch of an evaluation. An exchange
may follow each place, and would wait for a process that left alone. So a process that gets a signal tells process 0, which
asks all of them how many places they have passed. They wait at their next place until process 0 has named the first one that
no process has passed, and stop there.

JAX's `reached_preemption_sync_point` does this for SIGTERM only, does not tell the others which signal it was, and cannot
end a run whose first step is still compiling.
"""

import threading
from collections.abc import Callable
from typing import Any

from scape_gasloc.distributed._peers import Peers
from scape_gasloc.distributed._signals import StopSignals


class CommonStop:
    """Decides at each place of the run whether all processes stop there.

    Args:
      signals: of this process; they call `wish`.
      peers: connections to the other processes, or None for a single process, which follows its own signals.
      leave: called with the number of the signal to end this process at once, when nothing would be lost.
    """

    def __init__(
        self, signals: StopSignals, peers: Peers | None, leave: Callable[[int], Any] = lambda number: None
    ):
        self._signals, self._peers, self._leave = signals, peers, leave
        self._changed = threading.Condition()
        self.passed = 0  # places
        self._waits = False  # process 0 has asked, and not yet said where to stop
        self._last: int | None = None  # the place to stop at
        self._number: int | None = None  # of the signal
        self._nothing_to_save = False
        self._answers: dict[int, tuple[int, bool]] = {}  # in process 0
        self.received: int | None = None
        if peers is not None:
            peers.on("wish", lambda index, message: self._ask(message["number"]))
            peers.on("how far", lambda index, message: self._answer())
            peers.on("so far", lambda index, message: self._collect(index, message))
            peers.on("stop at", lambda index, message: self._decide(message))

    @property
    def exit_code(self) -> int:
        """What a shell shows for a process that a signal ended; 0 without a signal."""
        return 0 if self.received is None else 128 + self.received

    def nothing_to_save(self, is_so: bool) -> None:
        """Sets whether all results of this process are on disk, as while the first step is compiled.

        If this holds in all processes, a signal ends them at once. Otherwise all go on to the next place.
        """
        with self._changed:
            self._nothing_to_save = is_so

    def wish(self, number: int) -> None:
        """Reports a signal to this process."""
        if self._peers is not None:
            self._peers.tell_first("wish", number=number)
            return
        with self._changed:
            if not self._nothing_to_save:
                return
        self._leave(number)

    def here(self) -> bool:
        """Whether to stop at this place. All processes call it equally often. Once true, it stays true."""
        if self._peers is None:
            self.received = self._signals.received
            return self.received is not None
        with self._changed:
            while self._waits and self._last is None:
                self._changed.wait()
            if self._last is not None and self.passed >= self._last:
                self.received = self._number
                return True
            self.passed += 1
            return False

    def _ask(self, number: int) -> None:
        """In process 0, for the first signal: asks all processes how many places they have passed."""
        with self._changed:
            if self._number is not None:
                return
            self._number = number
        assert self._peers is not None
        self._peers.tell_all("how far")

    def _answer(self) -> None:
        with self._changed:
            self._waits = True
            passed, nothing = self.passed, self._nothing_to_save
        assert self._peers is not None
        self._peers.tell_first("so far", passed=passed, nothing=nothing)

    def _collect(self, index: int, message: dict[str, Any]) -> None:
        """In process 0: names the place once all have answered."""
        assert self._peers is not None
        self._answers[index] = message["passed"], message["nothing"]
        if len(self._answers) == len(self._peers.others) + 1:
            passed, nothing = zip(*self._answers.values(), strict=True)
            self._peers.tell_all("stop at", place=max(passed), number=self._number, leave=all(nothing))

    def _decide(self, message: dict[str, Any]) -> None:
        if message["leave"]:
            self._leave(message["number"])
        with self._changed:
            self._last, self._number = message["place"], message["number"]
            self._changed.notify_all()
