"""Several processes that train together, for the benches and tests that disturb them."""

import os
import pathlib
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence

from scape_gasloc._files import Place
from scape_gasloc.launch._cluster import _free_port
from scape_gasloc.report import metrics
from scripts.bench._lib.hosts import Host, start_logged

ROOT = pathlib.Path(__file__).resolve().parents[3]
POLL_SECS = 0.05
# For a peer's process, what `keep_heap` does for ours.
HEAP_KEPT = {
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
    "MALLOC_ARENA_MAX": "1",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


def cache_variables(cache: pathlib.Path) -> dict[str, str]:
    """Returns the variables of processes on the CPU that compile each program once, in `cache` unless one is set."""
    folder = os.environ.get("JAX_COMPILATION_CACHE_DIR", str(cache.absolute()))
    caching = {"JAX_COMPILATION_CACHE_DIR": folder, "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0"}
    return {"JAX_PLATFORMS": "cpu"} | caching


class Group:
    """Processes that train as one run; a context manager, which kills those that are left.

    Args:
      folder: working folder of the processes, with one file for the output of each.
      arguments: for scripts/pretrain.py.
      count: number of processes, or a host for each, which may have another working folder.
      environment: variables of the processes.
      program: what Python runs in place of scripts/pretrain.py.
      own_arguments: further arguments for each process.
    """

    def __init__(
        self,
        folder: pathlib.Path,
        arguments: tuple[str, ...],
        count: int | Sequence[Host],
        environment: Mapping[str, str] = os.environ,
        program: pathlib.Path = ROOT / "scripts" / "pretrain.py",
        own_arguments: Sequence[Sequence[str]] = (),
    ):
        hosts, count = ((), count) if isinstance(count, int) else (count, len(count))
        group = {"JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{_free_port()}", "JAX_NUM_PROCESSES": str(count)}
        self.files = [folder / f"process-{index}.txt" for index in range(count)]
        self.processes: list[subprocess.Popen] = []
        for index, path in enumerate(self.files):
            own_flags = own_arguments[index] if own_arguments else ()
            command = [sys.executable, str(program), *own_flags, *arguments]
            variables = {**environment, **group, "JAX_PROCESS_ID": str(index)}
            if hosts:
                self.processes.append(hosts[index].start(command, variables, path))
            else:
                self.processes.append(start_logged(command, folder, variables, path))

    def output(self, index: int) -> str:
        """Returns the output of a process so far."""
        return self.files[index].read_text(errors="replace")

    def signal(self, index: int, number: int) -> None:
        """Sends a signal to a process, unless it has ended."""
        if self.processes[index].poll() is None:
            self.processes[index].send_signal(number)

    def wait_until(self, condition: Callable[[], bool], secs: float) -> None:
        """Raises RuntimeError if a process ends before the condition is true, TimeoutError if it stays false for `secs`."""
        deadline = time.monotonic() + secs
        while not condition():
            ended = [i for i, process in enumerate(self.processes) if process.poll() is not None]
            if ended and not condition():
                raise RuntimeError(f"process {ended[0]} ended:\n{self.output(ended[0])[-2000:]}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"not within {secs:g} s:\n{self.output(0)[-2000:]}")
            time.sleep(POLL_SECS)

    def codes(self, secs: float) -> list[int | None]:
        """Waits up to `secs` for all processes; returns their exit codes, None for those that still run."""
        deadline = time.monotonic() + secs
        codes: list[int | None] = []
        for process in self.processes:
            try:
                codes.append(process.wait(max(0.01, deadline - time.monotonic())))
            except subprocess.TimeoutExpired:
                codes.append(None)
        return codes

    def finish(self, secs: float) -> None:
        """Waits up to `secs` for all processes, and raises RuntimeError unless they succeed."""
        if set(codes := self.codes(secs)) != {0}:
            output = "\n".join(self.output(index)[-2000:] for index in range(len(codes)))
            raise RuntimeError(f"the run ended with the exit codes {codes}:\n{output}")

    def __enter__(self) -> Group:
        return self

    def __exit__(self, *unused: object) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.kill()
            process.wait()


def losses(folder: Place) -> dict[int, float]:
    """Returns the logged loss of each step."""
    return {r["step"]: r["loss"] for r in metrics.read(folder) if "loss" in r}


def last_step(folder: pathlib.Path) -> int:
    """Returns the last logged step, or 0 if there is none."""
    path = folder / metrics.METRICS_FILE
    return max(losses(folder), default=0) if path.exists() else 0
