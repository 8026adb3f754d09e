"""Runs one Python program after another in the workers of a Cluster, and keeps their output until it is read."""

import contextlib
import queue
import signal
import sys
from collections.abc import Mapping, Sequence

from scape_gasloc.launch._cluster import Cluster

_STOP_SECS = 30.0
# A kernel makes its children draw as in a terminal, but their output is passed on line by line.
_PLAIN_OUTPUT = {"FORCE_COLOR": "", "TTY_COMPATIBLE": "0"}


class Processes:
    """The processes behind a notebook's group on this machine. `_engines.Engines` has the same methods for other hosts."""

    hosts: Sequence[str] = ()

    def __init__(self, cluster: Cluster, environments: Sequence[Mapping[str, str]]):
        self._cluster, self._environments, self._has_started = cluster, environments, False
        self._lines: queue.SimpleQueue[tuple[int, str]] = queue.SimpleQueue()
        self.workers = cluster.workers
        self.send, self.signal, self.close = cluster.send, cluster.signal, cluster.close

    @property
    def failure(self) -> str:
        return self._cluster.failure

    @property
    def failed_status(self) -> int | None:
        return self._cluster._failed_status if self.failure else None

    def start(self, arguments: Sequence[str]) -> None:
        """Ends the last program, and starts Python with these arguments."""
        self.stop()
        self._lines = queue.SimpleQueue()
        self._cluster.start(
            [sys.executable, *arguments],
            environment=[{**x, **_PLAIN_OUTPUT} for x in self._environments],
            on_line=lambda worker, text: self._lines.put((worker, text)),
        )
        self._has_started = True

    def read(self, workers: Sequence[int], secs: float = 0.1) -> list[tuple[int, str]] | None:
        """Returns the lines that have come, or None once the program has ended and all are read.

        It waits up to `secs` for the first. `workers` only matters to `Engines`: here all workers' lines come.
        """
        lines: list[tuple[int, str]] = []
        if self._is_running():
            with contextlib.suppress(queue.Empty):
                lines.append(self._lines.get(timeout=secs))
        elif self._lines.empty():
            return None
        return lines + [self._lines.get() for _ in range(self._lines.qsize())]

    def _is_running(self) -> bool:
        try:
            self._cluster.wait(0)
        except TimeoutError:
            return True
        return False

    def stop(self) -> None:
        if self._has_started:
            self._cluster.signal(signal.SIGKILL)
            self._cluster.wait(_STOP_SECS)
