"""Ends a run that makes no progress: one hanging process keeps all others waiting, since an exchange has no early deadline.

The deadline of a step follows from the run's recent steps. Rare work (a batch of an evaluation, a checkpoint) gets at least
five times as long once it was done three times; before that it gets an hour, like a compilation. At the deadline the process
prints the stacks of all threads and ends, so that a scheduler can restart it.
"""

import collections
import faulthandler
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import jax

from scape_gasloc.distributed._peers import Peers, exit_with_error

_MIN_SECS, _RARE_SECS = 120.0, 3600.0
AFTER_ALL_SECS = 2 * _RARE_SECS  # for other timeouts: the watchdog comes first, and says why
_TIMES_LONGEST = 20.0  # of the recent steps
_RECENT = 50
_WAIT = "a wait for other runs"
_MIN_SAMPLES = 3  # how often work must have been done before its deadline is known
_TIMES_RARE = 5.0  # minimum deadline of rare work, in minimum deadlines of a step
_WAKE_SECS, _LATE_SECS = 1.0, 2.0
_COMPILE_EVENT = "/jax/core/compile/backend_compile_duration"  # of jax.monitoring
_ANSWER_SECS = 5.0  # for a process that is asked how far it is


class Watchdog:
    """Watches a run that reports each new piece of work by `begin_phase`; a context manager.

    Args:
      on_hung: called once, from a thread, with a description of the hang.
      least_secs: minimum deadline of a step. 0 disables the watchdog.
      rare_secs: maximum of all deadlines, and the deadline of work that was hardly ever done.
      clock: a monotonic clock in seconds.
    """

    def __init__(
        self,
        on_hung: Callable[[str], Any],
        *,
        least_secs: float = _MIN_SECS,
        rare_secs: float = _RARE_SECS,
        clock: Callable[[], float] = time.monotonic,
    ):
        self._on_hung, self._min_secs, self._clock = on_hung, least_secs, clock
        self._rare_secs = max(least_secs, rare_secs)
        self._durations: dict[str, collections.deque[float]] = {}  # the recent ones of each kind of work
        self._phase, self._since = "", clock()
        self._has_compiled = False
        self._ended = threading.Event()

    def begin_phase(self, what: str) -> None:
        """Records how long the last phase took, and begins the phase `what`, such as "step" or "checkpoint".

        Deadlines follow from the recorded durations. That of a phase in which JAX has compiled is left out.
        """
        now = self._clock()
        if self._phase and not self._has_compiled:
            recent = self._durations.setdefault(self._phase, collections.deque(maxlen=_RECENT))
            recent.append(now - self._since)
        self._phase, self._since, self._has_compiled = what, now, False

    def waiting(self) -> None:
        """Begins a wait that has its own timeouts. It gets the longest deadline, however short earlier waits were."""
        self._durations.pop(_WAIT, None)
        self.begin_phase(_WAIT)

    def _on_compile_event(self, event: str, duration_secs: float, **unused: str | int) -> None:
        if event == _COMPILE_EVENT:
            self._has_compiled = True

    @property
    def deadline_secs(self) -> float:
        """Returns the timeout of the current phase."""
        recent = self._durations.get(self._phase, ())
        if len(recent) < _MIN_SAMPLES:
            return self._rare_secs
        min_secs = self._min_secs * (1 if self._phase == "step" else _TIMES_RARE)
        return min(self._rare_secs, max(min_secs, _TIMES_LONGEST * max(recent)))

    def describe_hang(self) -> str | None:
        """Describes the hang if the current phase is past its deadline, or returns None."""
        secs, deadline = self._clock() - self._since, self.deadline_secs
        if secs <= deadline:
            return None
        return f"no progress for {secs:.0f} s ({self._phase or 'start'}; the deadline is {deadline:.0f} s)"

    def _poll_for_hangs(self) -> None:
        """Checks the deadline regularly until the watchdog is closed, and reports the first hang."""
        wait_secs = min(_WAKE_SECS, self._min_secs / 4)  # several polls even in a short deadline
        while True:
            before = self._clock()
            has_ended = self._ended.wait(wait_secs)
            if has_ended:
                return
            suspended_secs = self._clock() - before - wait_secs
            # This process was stopped, by Ctrl-Z or a scheduler that suspends jobs.
            if suspended_secs > _LATE_SECS:
                self._since += suspended_secs
            problem = self.describe_hang()
            if problem:
                self._on_hung(problem)
                return

    def __enter__(self) -> Watchdog:
        if self._min_secs > 0:
            jax.monitoring.register_event_duration_secs_listener(self._on_compile_event)
            threading.Thread(target=self._poll_for_hangs, daemon=True, name="watchdog").start()
        return self

    def __exit__(self, *unused: object) -> None:
        self._ended.set()
        if self._min_secs > 0:
            jax.monitoring.unregister_event_duration_listener(self._on_compile_event)


def dump_stacks() -> None:
    """Prints the stacks of all threads on standard error."""
    sys.stderr.flush()
    faulthandler.dump_traceback(file=sys.stderr, all_threads=True)


class HangReporter:
    """Aborts a hung run: all processes print their stacks, and the straggler is named.

    `place()` counts this process's sync points, and `on_end(reason)` exits. `peers` is None for a single process.
    """

    def __init__(
        self, peers: Peers | None, place: Callable[[], int], on_end: Callable[[str], Any] = exit_with_error
    ):
        self._peers, self._place, self._on_end = peers, place, on_end
        self._places: dict[int, int] = {}  # in process 0, of the processes that have answered
        self._reason = ""
        if peers is not None:
            peers.on("hung", lambda index, message: self._query_progress(message["text"]))
            peers.on("where", lambda index, message: self._report_progress())
            peers.on("at", lambda index, message: self._places.update({index: message["place"]}))

    def report(self, text: str) -> None:
        """Reports that this process makes no progress. Process 0 then ends the run, or else this process ends itself."""
        if self._peers is not None:
            self._peers.send_to_first("hung", text=text)
            # Process 0 first waits _ANSWER_SECS for the others. The rest is a margin.
            was_aborted = self._peers.lost.wait(3 * _ANSWER_SECS)
            if was_aborted:
                return
            text = f"{text}; process 0 does not answer"
        dump_stacks()
        self._on_end(text)

    def _report_progress(self) -> None:
        dump_stacks()
        assert self._peers is not None
        self._peers.send_to_first("at", place=self._place())

    def _query_progress(self, text: str) -> None:
        """Asks all ranks for their progress and schedules the abort. It runs on rank 0, for the first report only."""
        if self._reason:
            return
        self._reason = text
        assert self._peers is not None
        self._peers.broadcast("where")
        threading.Timer(_ANSWER_SECS, self._abort_naming_stragglers).start()

    def _abort_naming_stragglers(self) -> None:
        """Aborts the run from rank 0, and names the ranks that did not answer, or else those that lag most."""
        assert self._peers is not None
        silent = [index for index in (0, *self._peers.others) if index not in self._places]
        behind = [index for index, place in self._places.items() if place == min(self._places.values())]
        if silent:
            cause = f"{self._peers.format_ranks(silent)} did not answer"
        elif len(behind) < len(self._places):
            cause = f"{self._peers.format_ranks(sorted(behind))} lagged behind the others"
        else:
            cause = "all processes reached the same point"
        self._peers.abort_run(f"{self._reason}: {cause}")
