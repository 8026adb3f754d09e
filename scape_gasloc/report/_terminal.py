"""Tells a terminal that somebody looks at from one that a launcher has put before its log."""

from __future__ import annotations

import os
import sys
from typing import Any, TextIO

from rich.console import Console


def console_on(file: TextIO | None = None, **options: Any) -> Console:
    """A console on `file` or the standard output, which writes plain lines to a launcher's pseudo-terminal."""
    return Console(
        emoji=False,  # a path may hold :smile:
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
