"""Checks the kernels on a GPU: their results and their bandwidth.

    python scripts/gpu/check.py
    python scripts/gpu/check.py --seconds 120 --out runs/gpu_check.json
    python scripts/gpu/check.py --quick

Needs a CUDA GPU of 8 GB or more, JAX with optax, Triton and jax-triton, and this folder, which need not be installed. Every
kernel is compared with its plain-JAX reference on the same device, bit for bit if the operation is exact: first on one shape
of every operation, starting with those of `compress`, and then on the other shapes as far as the time reaches. Its bandwidth
is compared with that of a copy, of which each pass by Triton should reach 80 %.

`--quick` runs all of it on a CPU in a minute or two, with small shapes and interpreted kernels. Its times mean nothing.

The work runs in a separate process. If a kernel ends or blocks it, a new process continues with the next operation. The JSON
is written after each operation. Exit codes:
  0    every operation with a kernel for this card was checked, and everything that ran was right. Further shapes and timings
       may say "not run", if the time was over. Missed goals change nothing,
  1    a kernel was wrong, a check or a bandwidth failed, an operation stayed unchecked, or the JSON could not be
       written at the end,
  2    there is no GPU, or an argument is wrong; nothing ran,
  130  after Ctrl-C; the results until then are printed and written.
"""

import dataclasses
import datetime
import importlib.metadata
import math
import multiprocessing
import os
import platform
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from scape_gasloc import _json  # noqa: E402
from scape_gasloc._broken_pipe import until_closed  # noqa: E402
from scripts.gpu import _report, _tasks  # noqa: E402
from scripts.gpu._calls import OPS  # noqa: E402
from scripts.gpu._run import Limits, Row  # noqa: E402
from scripts.gpu._settings import Settings, parse  # noqa: E402

INTERRUPTED = 130
PACKAGES = (
    "jax", "jaxlib", "jax-cuda13-plugin", "jax-cuda12-plugin", "jax-triton", "triton", "optax", "numpy",
)  # fmt: skip
# Kind of task -> the share of the total time at which it must end. Time that one kind leaves is available to the next.
# The first shape of every operation may take all of it.
SHARES = {"device": 0.2, "check": 0.6, "bandwidth": 1.0}
# A task without any message for this time hangs; compiling takes longest.
SILENT_SECS, QUICK_SILENT_SECS = 180.0, 300.0
# The last task may exceed its time by this much before its process is ended.
GRACE_SECS = 15.0


def tasks_of(settings: Settings) -> list[tuple[str, Limits]]:
    """All tasks by importance: one shape of every operation, the other shapes, the bandwidths."""
    shares = {"device": SHARES["device"]} | {f"check {op}": 1.0 for op in settings.ops}
    if not settings.quick:
        shares |= {f"check {op} rest": 1.0 if settings.untimed else SHARES["check"] for op in settings.ops}
    if not settings.untimed:  # The passes of a step come first, because they have a goal.
        ops = sorted(settings.ops, key=lambda op: not OPS[op].is_pass)
        shares |= {f"bandwidth {op}": SHARES["bandwidth"] for op in ops}
    began = time.time()
    limits = Limits(settings.quick, settings.repeats)
    return [
        (name, dataclasses.replace(limits, until=began + settings.seconds * share))
        for name, share in shares.items()
    ]


def in_another_process(
    tasks: list[tuple[str, Limits]],
    took: Callable[[str, Row | None], bool],
    silent: float,
    until: float = math.inf,
) -> None:
    """Calls took(task, row) for every row, and took(task, None) at the end of each task, until it returns False.

    If a process ends or hangs, only its current task is lost.
    """
    context = multiprocessing.get_context("spawn")
    while tasks:
        here, there = context.Pipe(duplex=False)
        process = context.Process(target=_tasks.work, args=(tasks, there), daemon=True)
        # Ctrl-C reaches both processes. The new one inherits that it is ignored, even during its imports.
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            process.start()
        finally:
            signal.signal(signal.SIGINT, before)
        there.close()
        try:
            while tasks:
                patience = min(silent, max(until - time.time(), 0) + GRACE_SECS)
                if not here.poll(patience):
                    raise TimeoutError(f"no answer for {patience:.0f} s")
                task, row = here.recv()
                if row is None:
                    tasks = tasks[1:]
                if not took(task, row):
                    return
        except (EOFError, OSError) as error:  # TimeoutError is an OSError
            process.join(5)
            problem = (
                f"the process ended with {process.exitcode}" if isinstance(error, EOFError) else str(error)
            )
            # A process that finds its device unusable ends between two tasks, so no task is lost.
            if process.exitcode != _tasks.UNUSABLE:
                task, tasks = tasks[0][0], tasks[1:]
                is_late = isinstance(error, TimeoutError) and patience < silent and task != "device"
                took(task, _tasks.not_run(task) if is_late else {"status": "error", "detail": problem})
                took(task, None)
        finally:
            process.kill()
            process.join()


def in_this_process(
    tasks: list[tuple[str, Limits]], took: Callable[[str, Row | None], bool], *_: float
) -> None:
    """Runs the tasks without a subprocess, for tests. A kernel that ends its process ends this one."""
    for task, limits in tasks:
        for row in [*_tasks.rows_of_task(task, limits), None]:
            if not took(task, row):
                return


def output_of(*command: str) -> str | None:
    """The output of a command; None if it fails."""
    try:
        return subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=20
        ).stdout
    except OSError, subprocess.SubprocessError:
        return None


def surroundings() -> Row:
    """Date, commit, driver and versions."""
    versions: dict[str, str | None] = {}
    for name in PACKAGES:
        try:
            versions[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            versions[name] = None
    driver = output_of("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    commit, changed = output_of("git", "rev-parse", "HEAD"), output_of("git", "status", "--porcelain", "-uno")
    return {
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "commit": commit and commit.strip(),
        "changed_files": changed and len(changed.splitlines()),
        "driver": driver and driver.splitlines()[0].strip(),
        "python": platform.python_version(),
        "versions": versions,
    }


def main(settings: Settings, run: Callable[..., None] = in_another_process) -> tuple[int, Row]:
    """Runs all tasks and prints the tables; returns the exit code and the content of the JSON."""
    began = time.time()
    result: Row = {
        **surroundings(),
        "settings": {**dataclasses.asdict(settings), "out": str(settings.out)},
        "device": None,
        **{name: [] for name in ("checks", "bandwidth", "goals", "errors")},
        "interrupted": False,
    }

    def write() -> OSError | None:
        result["secs"] = round(time.time() - began, 1)
        result["goals"] = _report.goals(result)
        result["unchecked"] = _report.unchecked_operations(result)
        try:
            settings.out.parent.mkdir(parents=True, exist_ok=True)
            settings.out.write_text(_json.dumps(result, indent=2) + "\n")
        except OSError as error:  # a later write may succeed, and the tables are printed anyway
            return error
        return None

    def took(task: str, row: Row | None) -> bool:
        """Records a row, or the end of a task. Returns whether the other tasks are to run."""
        kind = task.split()[0]
        if row is None:
            print(f"{time.time() - began:6.1f} s  {task}", flush=True)
            if kind != "device":
                write()
        elif kind == "device":
            result["device"] = row
            return settings.quick or row.get("platform") == "gpu"
        elif row["status"] == "error" and "spec" not in row:  # the whole task failed
            result["errors"].append({"task": task, **row})
        else:
            result["checks" if kind == "check" else kind].append(row)
        return True

    until = math.inf if settings.quick else began + settings.seconds
    try:
        run(tasks_of(settings), took, QUICK_SILENT_SECS if settings.quick else SILENT_SECS, until)
    except KeyboardInterrupt:
        result["interrupted"] = True
        print(f"Interrupted after {time.time() - began:.0f} s.", file=sys.stderr)
        if result["device"] is None:  # no task had started
            return INTERRUPTED, result
    device = result["device"] or {"status": "error", "detail": "no answer"}
    if not settings.quick and device.get("platform") != "gpu":
        problem = device.get("detail") or f"JAX runs on {device.get('platform')} ({device.get('device')})"
        print(
            f"gpu_check needs a CUDA GPU and a JAX with CUDA (pip install 'jax[cuda13]'): {problem}. "
            "Use --quick to run every check on a CPU.",
            file=sys.stderr,
        )
        return 2, result
    unwritten = write()
    print(_report.summary_text(result))
    if unwritten is None:
        print(f"{settings.out} written after {result['secs']:.0f} s")
    else:
        print(f"{settings.out} could not be written: {unwritten}", file=sys.stderr)
    if result["interrupted"]:
        return INTERRUPTED, result
    return int(_report.has_failed(result) or unwritten is not None), result


if __name__ == "__main__":
    settings = parse(None, __doc__)
    # For the process with the tasks; Triton reads it at its import.
    os.environ["TRITON_INTERPRET"] = str(int(settings.quick))
    if settings.quick:
        os.environ["JAX_PLATFORMS"] = "cpu"
    try:
        with until_closed():
            sys.exit(main(settings)[0])
    except KeyboardInterrupt:  # before the first task, or a second one while the tables are printed
        print("Interrupted.", file=sys.stderr)
        sys.exit(INTERRUPTED)
