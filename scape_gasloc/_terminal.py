"""Provides the commands' console, which prints without markup and detects a launcher's pseudo-terminal."""

import os
import sys
from collections.abc import Callable
from typing import Any, TextIO

from rich.console import Console

from scape_gasloc import _broken_pipe


class PlainConsole(Console):
    """Ends the command at a closed pipe, unless `at_closed_pipe` is replaced."""

    at_closed_pipe: Callable[[], Any] = staticmethod(lambda: sys.exit(_broken_pipe.EXIT_CODE))

    def on_broken_pipe(self) -> None:
        self.quiet = True
        _broken_pipe.silence_closed_pipes()
        self.at_closed_pipe()


def console_on(file: TextIO | None = None, **options: Any) -> PlainConsole:
    """Returns a console on `file` or stdout. It writes plain lines to a launcher's pseudo-terminal."""
    is_terminal = False if _is_launcher_pty(file or sys.stdout) else None
    # Markup is off, since a path may hold [/x] or :smile:.
    return PlainConsole(markup=False, emoji=False, file=file, force_terminal=is_terminal, **options)


def _is_launcher_pty(file: TextIO | None) -> bool:
    """Returns whether `file` is a sizeless or non-controlling terminal, as mpirun, srun and `docker -t` provide."""
    try:
        if file is None or not os.isatty(descriptor := file.fileno()):
            return False
    except AttributeError, OSError, ValueError:  # no file of the system
        return False
    try:
        if hasattr(os, "tcgetpgrp"):  # not on Windows
            os.tcgetpgrp(descriptor)  # raises OSError unless the terminal controls this process
        return os.get_terminal_size(descriptor).columns == 0
    except OSError:
        return True
