"""Holds a run's folder, progress display, signal handling and watchdog, and describes its outcome."""

import contextlib
import dataclasses
import functools
import os
from typing import Any, TextIO

from scape_gasloc._broken_pipe import SIGPIPE
from scape_gasloc._files import Place
from scape_gasloc._signals import StopSignals
from scape_gasloc.checkpoint._run_lock import LockedFolder
from scape_gasloc.distributed import peers
from scape_gasloc.distributed._shutdown import StopCoordinator
from scape_gasloc.distributed._watchdog import HangReporter, Watchdog
from scape_gasloc.report.progress import Progress, announce_if_slow
from scape_gasloc.train._link_probe import Link, measure_link
from scape_gasloc.train._setup import Setup
from scape_gasloc.train.summary import resume_hint


@dataclasses.dataclass(frozen=True)
class Run:
    """Holds the parts of a run that survive a rollback."""

    setup: Setup
    folder: Place
    locked: LockedFolder
    progress: Progress
    stop: StopCoordinator
    watchdog: Watchdog

    @functools.cached_property
    def link(self) -> Link | None:
        """Measures the link when the steps are about to begin. All processes must ask at the same point."""
        with announce_if_slow("measuring the link", self.progress.note):
            return measure_link(self.setup)

    def note(self, text: str) -> None:
        """Prints a message about something that may take long, such as a compilation."""
        self.watchdog.begin_phase("compilation")
        self.progress.note(text)


def begin_run(
    setup: Setup, folder: Place, locked: LockedFolder, out: TextIO | None, stack: contextlib.ExitStack
) -> Run:
    """Starts the progress display, the watchdog and the handling of signals until `stack` closes."""
    config, unit, others = setup.config, setup.unit, peers()
    progress = stack.enter_context(Progress(config.run.steps, file=out))
    if setup.in_rounds:
        progress.local_steps = config.outer.steps_of_each(config.mesh.worker)

    def on_signal(number: int) -> None:
        progress.note(f"stopping after this {unit}; once more to leave at once, unsaved")
        stop.request_stop(number)

    def exit_unsaved(number: int) -> None:
        """Exits without saving. Until one step is done, everything is on disk already or can be made again."""
        try:
            hint = resume_hint(folder)
            progress.note(f"stopped before the first {unit} was done: nothing is lost by that; {hint}")
            progress.console.show_cursor(True)
            if others is not None:
                others.close()
                others.let_others_end()
        finally:
            os._exit(128 + number)

    signals = StopSignals(on_signal, on_second=lambda: progress.console.show_cursor(True))
    stop = StopCoordinator(signals, others, exit_unsaved)
    stop.nothing_to_save(True)  # Until the first step is done, a signal calls `exit_unsaved`.
    progress.console.at_closed_pipe = lambda: signals.request(SIGPIPE)  # so that the run is saved
    hang_reporter = HangReporter(others, lambda: stop.passed)
    watchdog = stack.enter_context(Watchdog(hang_reporter.report, least_secs=config.run.hang_secs))
    stack.enter_context(signals)
    return Run(setup, folder, locked, progress, stop, watchdog)


@dataclasses.dataclass(frozen=True)
class Outcome:
    """Describes how a run ended.

    Attributes:
      summary: in the first process, if all steps were taken.
      failure: an error message.
    """

    folder: Place
    step: int
    summary: dict[str, Any] | None
    exit_code: int
    failure: str | None = None
