"""Runs cells of a notebook in several JAX processes at once, on this machine or on a cluster: `%%workers`.

    %load_ext scape_gasloc.launch.notebook
    from scape_gasloc.launch import notebook
    group = notebook.start(4, bandwidth="100mbit")  # or notebook.attach(4), for the engines of ipyparallel

    %%workers
    from jax.experimental import multihost_utils
    print(worker, multihost_utils.process_allgather(np.array(worker)))

A cell sees the names of all earlier cells of the same worker. From the start these are `jax`, `jnp`, `np`, `worker` (its
number) and `workers` (their count). JAX sees one group with the devices of all workers.
"""

import atexit
import json
import os
import shlex
import signal
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from _scape_common.closing import Closing
from scape_gasloc.launch._cell_worker import decode, encode
from scape_gasloc.launch._cluster import Cluster
from scape_gasloc.launch._engines import Engines
from scape_gasloc.launch._gpus import divide_gpus, visible_gpus
from scape_gasloc.launch._processes import Processes
from scape_gasloc.launch.workers import Answers

__all__ = ["CellError", "CellWorkers", "attach", "load_ipython_extension", "start"]

_TIMEOUT_SECS = 300.0
_START_SECS = 180.0
_INTERRUPTS, _INTERRUPT_SECS = 3, 1.0
_SHOWN_LINES = 40
_RESTART = "Start new ones: group.restart()."
_running: CellWorkers | None = None


class CellError(RuntimeError):
    """A cell failed in a worker. The message contains its traceback and says which workers are still usable."""

    def _render_traceback_(self) -> list[str]:
        """Makes IPython show the worker's traceback instead of this process's own."""
        return str(self).splitlines()


class CellWorkers(Closing):
    """Runs notebook cells in worker processes. It is a context manager, which also closes the cluster.

    Args:
      cluster: where they run, and nothing else may.
      timeout_secs: default timeout of a cell.
      grace_secs: time for the other workers to finish a cell after an exception in one.
      gpus: whether the workers divide this machine's GPUs. Otherwise each has one CPU device.

    Raises:
      CellError: the workers did not start.
    """

    def __init__(
        self,
        cluster: Cluster | Engines,
        *,
        timeout_secs: float = _TIMEOUT_SECS,
        grace_secs: float = 5.0,
        gpus: bool = False,
    ):
        self.cluster, self._timeout_secs, self._grace_secs = cluster, timeout_secs, grace_secs
        self._setup: dict[str, tuple[str, float | None]] = {}
        self._why_ended, self._is_closed = "", False  # why the workers no longer run
        self._processes: Processes | Engines
        try:
            if isinstance(cluster, Cluster):
                self._processes = Processes(cluster, _local_environments(cluster.workers, gpus))
            else:
                self._processes = cluster
            self.restart()
        except BaseException:
            cluster.close()
            raise

    def run(self, source: str, timeout_secs: float | None = None, *, setup: bool | str = False) -> None:
        """Runs a cell in all workers at once. Their output, and a value in the last line, appear with their number.

        With `setup`, a cell that succeeds runs again after every restart. That suits imports and definitions. A
        string names the cell, and a later cell of that name takes its place.

        Raises:
          CellError: a worker raised an exception, did not finish in time, or died. Workers that wait for one that raised are
            interrupted. If that is impossible, inside compiled code, all are ended. The message says which.
        """
        self._send_command(self._timeout_secs if timeout_secs is None else timeout_secs, run=source)
        if setup:
            name = setup if isinstance(setup, str) else source
            self._setup[name] = source, timeout_secs

    def send(self, /, **values: Any) -> None:
        """Gives every worker a copy of each value under its name, as in `group.send(rate=0.01)`. A restart loses them.

        Values travel as for `fetch`.

        Raises:
          CellError: as for `run`.
        """
        self._send_command(self._timeout_secs, assign=encode(values))

    def fetch(self, expression: str) -> list[Any]:
        """Returns the value of an expression in each worker, which may be whatever cloudpickle can copy.

        JAX's arrays arrive as NumPy's, and of a global one each returns its first shard. Meant for tens of MB at most.

        Raises:
          CellError: as for `run`.
        """
        return [decode(x["value"]) for x in self._send_command(self._timeout_secs, fetch=expression)]

    def restart(self) -> None:
        """Replaces the workers by new ones, whatever they are doing, and runs the setup cells. Other variables are lost."""
        self._start(["-m", "scape_gasloc.launch._cell_worker"], "their restart failed")
        self._number, self._parser = 0, Answers()  # of the last command
        try:
            devices = self._collect(_START_SECS, show=False)[0]["value"]
        except KeyboardInterrupt:
            self._processes.stop()
            raise
        self._why_ended = ""
        if hosts := dict.fromkeys(self._processes.hosts):
            count = self._processes.workers
            noun = "workers" if count > 1 else "worker"
            print(f"{count} {noun} on {', '.join(hosts)}, each with {devices}")
        for number, cell in enumerate(self._setup.values(), 1):
            try:
                self.run(*cell)
            except CellError as error:
                advice = (
                    "Correct it and restart, or forget all setup cells by notebook.start or notebook.attach."
                )
                raise CellError(f"{error}\nThat was setup cell {number}. {advice}") from None

    def train(self, arguments: str) -> None:
        """Runs `scape-gasloc train` with these arguments in place of the workers, which are restarted afterwards.

        The trainer needs their devices' memory, so their variables are lost. There is no time limit. An interrupt makes the
        trainer save and stop, and a second one ends it at once.

        Raises:
          CellError: the trainer failed.
        """
        self._start(["-m", "scape_gasloc", "train", *shlex.split(arguments)], "the trainer took their place")
        try:
            try:
                self._print_until_exit()
            except KeyboardInterrupt:
                self._processes.signal(signal.SIGINT)
                self._print_until_exit()
                raise
            if failure := self._processes.failure:
                raise CellError(f"the trainer ended, since {failure}. Its output is above.")
        finally:
            self.restart()

    def close(self) -> None:
        """Ends all workers. The engines of ipyparallel stay, for the next `attach`."""
        self._is_closed = True
        self.cluster.close()

    def _require_open(self) -> None:
        if self._is_closed:
            raise ValueError(
                "the workers are no longer running: they were closed. Start new ones: notebook.start or notebook.attach."
            )

    def _start(self, arguments: Sequence[str], why_ended: str) -> None:
        self._require_open()
        self._why_ended = why_ended
        self._processes.start(arguments)

    def _print_until_exit(self) -> None:
        while (lines := self._processes.read(range(self._processes.workers))) is not None:
            for worker, line in lines:
                print(f"[{worker}] {line}" if worker else line)  # Worker 0 prints the run's progress.

    def _send_command(self, timeout_secs: float, **command: str) -> list[dict[str, Any]]:
        self._require_open()
        if self._why_ended:
            raise ValueError(f"the workers are no longer running: {self._why_ended}. {_RESTART}")
        self._number += 1
        self._processes.send(json.dumps({"number": self._number, **command}))
        return self._collect(timeout_secs)

    def _collect(self, timeout_secs: float, show: bool = True) -> list[dict[str, Any]]:
        """Waits for all workers' answers to the current command, and returns them in the order of the workers.

        Their other output is printed if `show`, and otherwise kept for an error message. It raises CellError if a worker
        has raised an exception or does not finish in time, and first interrupts those that still run.
        """
        answers: dict[int, dict[str, Any]] = {}
        hidden: list[str] = []
        deadline, which_deadline = time.monotonic() + timeout_secs, f"within {timeout_secs:g} s"
        try:
            while self._pending_ranks(answers) and time.monotonic() < deadline:
                has_raised = self._poll(answers, hidden, show)
                # After an exception in one worker, the others only get the grace period.
                if has_raised and deadline - time.monotonic() > self._grace_secs:
                    deadline = time.monotonic() + self._grace_secs
                    which_deadline = (
                        f"within {self._grace_secs:g} s after that, perhaps in a collective that waits for it"
                    )
        except KeyboardInterrupt:
            if not show:  # there is no cell to interrupt
                raise
            which_deadline = "before the interrupt"
        missing = self._pending_ranks(answers)
        problems = self._tracebacks(answers)
        if missing:
            problems.append(f"{_format_workers(missing)} did not finish{self._on(missing)} {which_deadline}.")
            problems.append(self._interrupt(answers, hidden, show))
        if problems:
            raise CellError("\n".join(hidden[-_SHOWN_LINES:] + problems))
        return [answers[worker] for worker in range(self._processes.workers)]

    def _poll(self, answers: dict[int, dict[str, Any]], hidden: list[str], show: bool) -> bool:
        """Processes the lines that the workers print soon. Returns whether one of them has raised an exception.

        It adds their answers to `answers`, and prints their other output if `show`, or else appends it to `hidden`.
        """
        lines = self._processes.read(self._pending_ranks(answers))
        if lines is None or (not lines and self._processes.failure):
            self._why_ended = f"{self._processes.failure or 'a cell made its workers exit'}, which ended all"
            self._processes.stop()
            parts = [*hidden[-_SHOWN_LINES:], *self._tracebacks(answers), f"{self._why_ended}. {_RESTART}"]
            raise CellError("\n".join(parts))
        for worker, line in lines:
            text, answer = self._parser.take(worker, line)
            if text is not None and not text.startswith("[Gloo] Rank"):  # printed for each new connection
                if show:
                    print(f"[{worker}] {text}")
                else:
                    hidden.append(f"[{worker}] {text}")
            # An answer with another number is a late one to an interrupted cell.
            if answer is not None and answer["number"] == self._number:
                answers[worker] = answer
        return any(answer["error"] is not None for answer in answers.values())

    def _pending_ranks(self, answers: dict[int, Any]) -> list[int]:
        ranks = range(self._processes.workers)
        return [rank for rank in ranks if rank not in answers or answers[rank].get("is_busy")]

    def _interrupt(self, answers: dict[int, dict[str, Any]], hidden: list[str], show: bool) -> str:
        """Interrupts the workers that still run the cell. If that does not help, ends all. Says which it did."""
        for _ in range(_INTERRUPTS):  # Python ignores an interrupt that comes during some callbacks
            self._processes.signal(signal.SIGINT)
            deadline = time.monotonic() + _INTERRUPT_SECS
            while self._pending_ranks(answers) and time.monotonic() < deadline:
                self._poll(answers, hidden, show)
        if not self._pending_ranks(answers):
            return "The cell was interrupted there; the workers run on, with all that they hold."
        stuck = _format_workers(self._pending_ranks(answers))
        self._why_ended = f"they were ended, since a cell was still running in {stuck}"
        self._processes.stop()
        return f"They could not be interrupted, so all workers were ended. {_RESTART}"

    def _on(self, workers: Iterable[int]) -> str:
        """Names the hosts of these workers, unless they run on this machine."""
        hosts = self._processes.hosts
        return f" on {', '.join(dict.fromkeys(hosts[worker] for worker in workers))}" if hosts else ""

    def _tracebacks(self, answers: dict[int, dict[str, Any]]) -> list[str]:
        """Formats each distinct traceback with the workers that raised it."""
        raised: defaultdict[str, list[int]] = defaultdict(list)
        for worker, answer in sorted(answers.items()):
            if answer["error"] is not None:
                raised[answer["error"]].append(worker)
        return [
            f"{_format_workers(ranks)} raised{self._on(ranks)}:\n{text}" for text, ranks in raised.items()
        ]


def _local_environments(workers: int, gpus: bool) -> list[dict[str, str]]:
    # A device count in XLA_FLAGS is meant for the notebook itself.
    flags = [x for x in os.environ.get("XLA_FLAGS", "").split() if "host_platform_device_count" not in x]
    on_cpu = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1", "XLA_FLAGS": " ".join(flags)}
    shares = divide_gpus(len(visible_gpus()), workers, "this machine") if gpus else [{}] * workers
    return [on_cpu | share for share in shares]


def _format_workers(workers: Iterable[int]) -> str:
    names = [str(worker) for worker in workers]
    return f"worker {names[0]}" if len(names) == 1 else f"workers {', '.join(names)}"


def start(
    workers: int = 4, *, timeout_secs: float = _TIMEOUT_SECS, gpus: bool = False, **links: Any
) -> CellWorkers:
    """Starts the workers of `%%workers` on this machine, ends those that ran before, and prints a description of the links.

    Args:
      workers: number of processes.
      timeout_secs: timeout of a cell. `%%workers 900` gives one cell 900 s.
      gpus: whether they divide this machine's NVIDIA GPUs equally. Otherwise each has one CPU device.
      **links: bandwidth, links, latency and loopback, as for `scape_gasloc.launch.Cluster`. With `gpus`, loopback is the
        default, since NCCL takes workers in network namespaces for separate hosts.

    Raises:
      ValueError: an argument does not fit, or a bandwidth or latency cannot be enforced.
      CellError: the workers did not start.
    """
    global _running
    _close_running()
    cluster = Cluster(workers, **({"loopback": True} if gpus and not links else links))
    _running = CellWorkers(cluster, timeout_secs=timeout_secs, gpus=gpus)
    print(cluster.note)
    return _running


def attach(
    workers: int | None = None,
    connection: Any = None,
    *,
    timeout_secs: float = _TIMEOUT_SECS,
    coordinator: str | None = None,
) -> CellWorkers:
    """Starts a worker of `%%workers` on each engine of a running ipyparallel cluster, and ends those that ran before.

    Engines that see the same GPUs divide them equally. The workers check that their code, versions and devices match.

    Args:
      workers: number of engines to wait for and use. None takes those that are there.
      connection: the controller's file for clients, or an `ipyparallel.Client`. None reads the default profile's file.
      timeout_secs: as for `start`.
      coordinator: the host name or address under which the others reach the first host in alphabetical order. By default it
        is the address from which that host reaches the controller.

    Raises:
      ValueError: engines are missing, lack this package, or cannot divide their GPUs.
      CellError: the workers did not start, or do not match.
    """
    if workers is not None and not (isinstance(workers, int) and workers > 0):
        raise ValueError(f"workers must be a positive number, got {workers!r}. Give a file as connection=.")
    global _running
    _close_running()
    _running = CellWorkers(Engines(workers, connection, coordinator), timeout_secs=timeout_secs)
    return _running


@atexit.register  # frees the engines' GPUs when the kernel ends
def _close_running() -> None:
    if _running is not None:
        _running.close()


def load_ipython_extension(shell: Any) -> None:
    """Gives IPython the cell magic `%%workers`."""

    def workers(line: str, cell: str) -> None:
        """Runs the cell in every worker: %%workers [setup] [SECONDS]"""
        if _running is None:
            raise ValueError("no workers are running. Call scape_gasloc.launch.notebook.start(4) first.")
        is_setup, secs_text = "setup" in line, line.replace("setup", "").strip()
        try:
            secs = float(secs_text) if secs_text else None
        except ValueError:
            raise ValueError(
                f"%%workers takes the word setup and a number of seconds, got {line!r}."
            ) from None
        if not is_setup:
            _running.run(cell, secs)
            return
        # A setup cell is named by Jupyter's id, so that an edited one replaces its earlier text, or else by that text.
        request = shell.get_parent() if hasattr(shell, "get_parent") else {}
        _running.run(cell, secs, setup=request.get("metadata", {}).get("cellId", True))

    shell.register_magic_function(workers, "cell", "workers")
