"""Keeps report.html up to date while a run goes on, without holding it up."""

import contextlib
import functools
import threading
from pathlib import Path

from scape_gasloc import report


class LiveReport:
    """Writes the report of a run's folder in a thread, so that training is not held up. The run itself writes the last one."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._thread = threading.Thread()  # never started: there is nothing to wait for yet

    def refresh(self) -> None:
        """Starts writing the report in the background, unless a write is in progress."""
        if not self._thread.is_alive():
            write = functools.partial(try_write_report, self._folder)
            self._thread = threading.Thread(target=write, daemon=True, name="report")
            self._thread.start()

    def wait(self) -> None:
        """Waits for a report that is being written."""
        if self._thread.ident is not None:
            self._thread.join()


def try_write_report(folder: Path) -> None:
    """Writes the report now, ignoring disk errors, since it can be regenerated."""
    with contextlib.suppress(OSError):
        report.write_report(folder)
