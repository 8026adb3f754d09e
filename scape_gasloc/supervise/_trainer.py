"""Starts a supervisor's trainers. Each imports its modules ahead of time, and then waits for its arguments."""

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Sequence

from _scape_common.hosts.group import ADDRESS, COUNT, INDEX
from scape_gasloc.distributed._peers import EXIT_CODE, FIRST_HOST, MEMBERS

_PROGRAM = """
import sys
sys.path[:] = sys.argv[1:]
from scape_gasloc.commands import run
run("train", "await_supervisor")
"""


class Trainer(subprocess.Popen[str]):
    """Is a process that trains once `begin` is called, and that does not outlive this one."""

    def __init__(self, first_host: str) -> None:
        # The supervisor's flags give the process group, in place of these variables.
        environment = {name: x for name, x in os.environ.items() if name not in (ADDRESS, COUNT, INDEX)}
        environment[FIRST_HOST] = first_host
        # Python would warn of the semaphores that it frees after each kill.
        command = [sys.executable, "-W", "ignore:resource_tracker", "-c", _PROGRAM, *sys.path]
        # In a session of its own it gets no Ctrl-C but the one that the supervisor passes on.
        super().__init__(command, stdin=subprocess.PIPE, text=True, env=environment, start_new_session=True)

    def begin(self, arguments: Sequence[str], members: Sequence[bool]) -> None:
        with contextlib.suppress(BrokenPipeError):  # It has died, as `poll` will tell.
            print(json.dumps([[sys.argv[0], *arguments], members]), file=self.stdin, flush=True)

    def end(self) -> None:
        self.kill()
        self.communicate()


def await_arguments() -> None:
    """Waits in a trainer for `Trainer.begin`, and makes its arguments those of this process."""
    line = sys.stdin.readline()
    if not line:  # The supervisor has ended.
        sys.exit(EXIT_CODE)
    sys.argv, members = json.loads(line)
    os.environ[MEMBERS] = json.dumps(members)
    threading.Thread(target=_exit_with_supervisor, daemon=True, name="supervisor").start()


def _exit_with_supervisor() -> None:
    os.read(sys.stdin.fileno(), 1)  # which ends when the pipe's other end is closed
    os._exit(EXIT_CODE)
