"""Runs cells of a notebook in several processes of this machine at once: `%%workers`.

    %load_ext scape_gasloc.launch.notebook
    from scape_gasloc.launch import notebook
    group = notebook.start(4, bandwidth="100mbit")

    %%workers
    from jax.experimental import multihost_utils
    print(worker, multihost_utils.process_allgather(np.array(worker)))

A cell sees the names of all earlier cells of the same worker. From the start these are `jax`, `jnp`, `np`, `worker` (its
number) and `workers` (their count). JAX sees one group of all workers, with one CPU device each.
"""

from __future__ import annotations

import json
import os
import queue
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from types import TracebackType
from typing import Any

from scape_gasloc.launch._cell_worker import decode
from scape_gasloc.launch._cluster import Cluster
from scape_gasloc.launch.workers import Answers

__all__ = ["CellError", "CellWorkers", "load_ipython_extension", "start"]

_TIMEOUT_SECS = 300.0
_START_SECS = 120.0
_INTERRUPTS, _INTERRUPT_SECS = 3, 1.0
_SHOWN_LINES = 40
_running: CellWorkers | None = None


class CellError(RuntimeError):
    """A cell failed in a worker. The message contains its traceback and says which workers are still usable."""

    def _render_traceback_(self) -> list[str]:
        """Makes IPython show the worker's traceback instead of this process's own."""
        return str(self).splitlines()


class CellWorkers:
    """Runs notebook cells in worker processes. It is a context manager, which also closes the cluster.

    Args:
      cluster: where they run, and nothing else may.
      timeout_secs: default timeout of a cell.
      grace_secs: time for the other workers to finish a cell after an exception in one.

    Raises:
      CellError: the workers did not start.
    """

    def __init__(self, cluster: Cluster, *, timeout_secs: float = _TIMEOUT_SECS, grace_secs: float = 5.0):
        self.cluster, self._timeout_secs, self._grace_secs = cluster, timeout_secs, grace_secs
        self._lines: queue.SimpleQueue[tuple[int, str]] = queue.SimpleQueue()
        self._parser = Answers()
        self._number, self._ended = 0, ""  # of the last command; why the workers no longer run
        try:
            cluster.start(
                [sys.executable, "-m", "scape_gasloc.launch._cell_worker"],
                environment={"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1", "XLA_FLAGS": _xla_flags()},
                on_line=lambda worker, text: self._lines.put((worker, text)),
            )
            self._collect(_START_SECS, show=False)
        except BaseException:
            cluster.close()
            raise

    def run(self, source: str, timeout_secs: float | None = None) -> None:
        """Runs a cell in all workers at once. Their output, and a value in the last line, appear with their number.

        Raises:
          CellError: a worker raised an exception, did not finish in time, or died. Workers that wait for one that raised are
            interrupted. If that is impossible, inside a collective, all are ended. The message says which.
        """
        self._send_command(self._timeout_secs if timeout_secs is None else timeout_secs, run=source)

    def fetch(self, expression: str) -> list[Any]:
        """Returns the value of an expression in each worker: arrays, numbers, strings, and lists and dicts of them.

        Each worker returns its local shard of a global array. Meant for tens of MB at most, since the value travels as text.

        Raises:
          CellError: as for `run`.
        """
        return [decode(x["value"]) for x in self._send_command(self._timeout_secs, fetch=expression)]

    def close(self) -> None:
        """Ends all workers."""
        self._ended = self._ended or "they were closed"
        self.cluster.close()

    def __enter__(self) -> CellWorkers:
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def _send_command(self, timeout_secs: float, **command: str) -> list[dict[str, Any]]:
        if self._ended:
            raise ValueError(
                f"the workers are no longer running: {self._ended}. Start new ones: group = notebook.start(...)."
            )
        self._number += 1
        self.cluster.send(json.dumps({"number": self._number, **command}))
        return self._collect(timeout_secs)

    def _collect(self, timeout_secs: float, show: bool = True) -> list[dict[str, Any]]:
        """Waits for the answers of all workers, and prints their other output, or keeps it for an error (show=False)."""
        answers: dict[int, dict[str, Any]] = {}
        hidden: list[str] = []
        deadline, limit = time.monotonic() + timeout_secs, f"within {timeout_secs:g} s"
        try:
            while len(answers) < self.cluster.workers and time.monotonic() < deadline:
                if self._poll_line(answers, hidden, show) and deadline - time.monotonic() > self._grace_secs:
                    deadline = time.monotonic() + self._grace_secs
                    limit = (
                        f"within {self._grace_secs:g} s after that, perhaps in a collective that waits for it"
                    )
        except KeyboardInterrupt:
            limit = "before the interrupt"
        missing = self._pending_ranks(answers)
        parts = _tracebacks(answers)
        if missing:
            parts.append(f"{_format_workers(missing)} did not finish {limit}.")
            parts.append(self._interrupt(answers, hidden, show))
        if parts:
            raise CellError("\n".join(hidden[-_SHOWN_LINES:] + parts))
        return [answers[worker] for worker in range(self.cluster.workers)]

    def _poll_line(self, answers: dict[int, dict[str, Any]], hidden: list[str], show: bool) -> bool:
        """Processes the next line of worker output, if one arrives soon. Returns whether it reports an exception."""
        try:
            worker, line = self._lines.get(timeout=0.1)
        except queue.Empty:
            if self.cluster.failure:
                self.close()
                self._ended = f"{self.cluster.failure}, which ended all"
                lines = [*hidden[-_SHOWN_LINES:], *_tracebacks(answers), f"{self._ended}."]
                raise CellError("\n".join(lines)) from None
            return False
        text, answer = self._parser.take(worker, line)
        if text is not None:
            (print if show else hidden.append)(f"[{worker}] {text}")
        if answer is None or answer["number"] != self._number:  # the late answer of an interrupted cell
            return False
        answers[worker] = answer
        return answer["error"] is not None

    def _pending_ranks(self, answers: dict[int, Any]) -> list[int]:
        return [worker for worker in range(self.cluster.workers) if worker not in answers]

    def _interrupt(self, answers: dict[int, dict[str, Any]], hidden: list[str], show: bool) -> str:
        """Interrupts the workers that still run the cell. If that does not help, ends all. Says which it did."""
        for _ in range(_INTERRUPTS):  # Python ignores an interrupt that comes during some callbacks
            self.cluster.signal(signal.SIGINT)
            deadline = time.monotonic() + _INTERRUPT_SECS
            while len(answers) < self.cluster.workers and time.monotonic() < deadline:
                self._poll_line(answers, hidden, show)
        if len(answers) == self.cluster.workers:
            return "The cell was interrupted there; the workers run on, with all that they hold."
        self.close()
        self._ended = f"they were ended, since a cell was still running in {_format_workers(self._pending_ranks(answers))}"
        return "They could not be interrupted, so all workers were ended. Start new ones: group = notebook.start(...)."


def _xla_flags() -> str:
    """Returns XLA_FLAGS without the device count, which is meant for the notebook itself."""
    flags = os.environ.get("XLA_FLAGS", "").split()
    return " ".join(flag for flag in flags if "host_platform_device_count" not in flag)


def _format_workers(workers: Iterable[int]) -> str:
    names = [str(worker) for worker in workers]
    return f"worker {names[0]}" if len(names) == 1 else f"workers {', '.join(names)}"


def _tracebacks(answers: dict[int, dict[str, Any]]) -> list[str]:
    """Formats each distinct traceback with the workers that raised it."""
    raised: defaultdict[str, list[int]] = defaultdict(list)
    for worker, answer in sorted(answers.items()):
        if answer["error"] is not None:
            raised[answer["error"]].append(worker)
    return [f"{_format_workers(workers)} raised:\n{text}" for text, workers in raised.items()]


def start(workers: int = 4, *, timeout_secs: float = _TIMEOUT_SECS, **links: Any) -> CellWorkers:
    """Starts the workers of `%%workers`, ends those that ran before, and prints a description of the links.

    Args:
      workers: number of processes.
      timeout_secs: timeout of a cell. `%%workers 900` gives one cell 900 s.
      **links: bandwidth, links, latency and loopback, as for `scape_gasloc.launch.Cluster`.

    Raises:
      ValueError: an argument does not fit.
      CellError: the workers did not start.
    """
    global _running
    if _running is not None:
        _running.close()
    cluster = Cluster(workers, **links)
    _running = CellWorkers(cluster, timeout_secs=timeout_secs)
    print(cluster.note)
    return _running


def load_ipython_extension(shell: Any) -> None:
    """Gives IPython the cell magic `%%workers`."""
    shell.register_magic_function(_workers_magic, "cell", "workers")


def _workers_magic(line: str, cell: str) -> None:
    """Runs the cell in every worker: %%workers [SECONDS]"""
    if _running is None:
        raise ValueError("no workers are running. Call scape_gasloc.launch.notebook.start(4) first.")
    _running.run(cell, float(line) if line.strip() else None)
