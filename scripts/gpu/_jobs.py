"""Runs jobs side by side on one card, and gives it to those that measure time one after the other.

Compiling takes longer than measuring. So a timed job compiles beside the others, calls `wait_for_card`, and goes on when
nothing else runs. Each job is a process that ends by `report`.
"""

import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

Result = dict[str, Any]
_WAITS, _REPORTS = "waiting for the card", "result: "
_POLL_SECS = 0.1


@dataclasses.dataclass(frozen=True)
class Job:
    """Names a command, whose output goes to NAME.log."""

    name: str
    command: Sequence[str]
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)


def wait_for_card() -> None:
    """Returns when this job has the card alone, which it keeps until it ends."""
    print(f"\n{_WAITS}", flush=True)
    if not sys.stdin.readline():  # the command that started this job is gone
        os._exit(1)


def report(result: Result) -> NoReturn:
    """Ends this job at once, since a regular exit would wait for threads and keep the card for seconds."""
    print(f"\n{_REPORTS}{json.dumps(result)}", flush=True)
    os._exit(0)


class _Process:
    """Runs a job in a process group of its own, so that its children end with it."""

    def __init__(self, job: Job, folder: Path):
        self.job, self._log, self.has_card = job, folder / f"{job.name}.log", False
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                job.command,
                cwd=folder,
                env=os.environ | dict(job.environment),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def _lines(self) -> list[str]:
        return self._log.read_text(errors="replace").splitlines()

    def is_waiting(self) -> bool:
        return not self.has_card and _WAITS in self._lines()

    def give_card(self) -> None:
        assert self._process.stdin is not None
        self.has_card = True
        with contextlib.suppress(BrokenPipeError):  # `result` says why it has ended
            os.write(self._process.stdin.fileno(), b"\n")

    def result(self) -> Result | None:
        """Returns what the job has reported, its last words as the "error", or None while it runs."""
        if (code := self._process.poll()) is None:
            return None
        lines = self._lines()
        reports = [line.removeprefix(_REPORTS) for line in lines if line.startswith(_REPORTS)]
        last_words = " ".join(" ".join(lines[-4:]).split())[-500:]
        return json.loads(reports[-1]) if reports else {"error": f"exit code {code}: {last_words}"}

    def end(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


def run_jobs(jobs: Sequence[Job], folder: Path, slots: int, until: float) -> Iterator[tuple[Job, Result]]:
    """Yields each job's result as soon as it is known. Jobs start, and get the card, in their order.

    Args:
      slots: how many processes exist at once.
      until: the time.monotonic() at which the remaining jobs are ended without a result.
    """
    queue, started = list(jobs), list[_Process]()
    try:
        while (queue or started) and time.monotonic() < until:
            if started and all(process.is_waiting() for process in started):
                started[0].give_card()
            # A job that started now would disturb the timed one, or keep those that wait from their turn.
            if not any(process.has_card or process.is_waiting() for process in started):
                while queue and len(started) < slots:
                    started.append(_Process(queue.pop(0), folder))
            time.sleep(_POLL_SECS)
            for process in list(started):
                if (result := process.result()) is not None:
                    started.remove(process)
                    process.end()
                    yield process.job, result
    finally:
        for process in started:
            process.end()
