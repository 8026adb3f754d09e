"""Re-executes this process, keeping its pid, output and parent but not its memory or open files."""

import contextlib
import os
import sys

_STARTS = "SCAPE_STARTS"


def restart_count() -> int:
    """Returns how often this process has re-executed itself."""
    return int(os.environ.get(_STARTS, "0"))


def restart() -> None:
    """Replaces this process by a new one with the same command, output and process id."""
    os.environ[_STARTS] = str(restart_count() + 1)
    if sys.stdout is not None:
        sys.stdout.flush()
        os.dup2(sys.stdout.fileno(), 1)  # Python's output may have been moved away from descriptor 1
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2:
            with contextlib.suppress(OSError):  # the descriptor of the listing itself
                os.set_inheritable(int(name), False)  # frees the ports, which the new process needs
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
