"""The console of all commands: it prints text as it is, and tells a user's terminal from that of a launcher."""

import os
import sys
from collections.abc import Callable
from typing import Any, TextIO

from rich.console import Console

from scape_gasloc import _pipes


class PlainConsole(Console):
    """Ends the command at a closed pipe, unless `at_closed_pipe` is replaced."""

    at_closed_pipe: Callable[[], Any] = staticmethod(lambda: sys.exit(_pipes.EXIT_CODE))

    def on_broken_pipe(self) -> None:
        self.quiet = True
        _pipes.discard_closed()
        self.at_closed_pipe()


def console_on(file: TextIO | None = None, **options: Any) -> PlainConsole:
    """A console on `file` or the standard output, which writes plain lines to a launcher's pseudo-terminal."""
    return PlainConsole(
        markup=False,  # a path may hold [/x] or :smile:
        emoji=False,
        file=file,
        force_terminal=False if _is_of_launcher(file or sys.stdout) else None,
        **options,
    )


def _is_of_launcher(file: TextIO | None) -> bool:
    """mpirun, `srun --unbuffered` and a detached `docker -t` give a terminal wherever their own output goes.

    It has no size, or it is not the one that controls the process.
    """
    try:
        if file is None or not os.isatty(descriptor := file.fileno()):
            return False
    except (AttributeError, OSError, ValueError):  # no file of the system
        return False
    try:
        if hasattr(os, "tcgetpgrp"):  # not on Windows
            os.tcgetpgrp(descriptor)
        return os.get_terminal_size(descriptor).columns == 0
    except OSError:
        return True
