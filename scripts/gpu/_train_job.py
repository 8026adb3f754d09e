"""Runs the trainer as a job of scripts/gpu/hour.py, and reports its loss or its speed.

python -m scripts.gpu._train_job {speed,loss,pair} FOLDER ARGUMENTS OF TRAIN...
"""

import os
import shutil
import socket
import statistics
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import jax

from scape_gasloc.commands import pretrain
from scape_gasloc.report import read_run
from scripts.gpu._jobs import Result, report, wait_for_card

_WARM_LINES, _TIMED_LINES = 2, 4
_PROGRAMS = ("jit(worker_step)", "jit(local)")  # a step, and the local steps of a round


def measure_speed(folder: Path, arguments: list[str]) -> None:
    """Trains until enough steps are logged, and takes the card between the compilation and the first step."""
    began, watcher = time.monotonic(), None

    def after_event(event: str, duration_secs: float, **about: str | int) -> None:
        nonlocal watcher
        is_step = event.endswith("backend_compile_duration") and about["fun_name"] in _PROGRAMS
        if is_step and watcher is None and threading.current_thread() is threading.main_thread():
            for thread in threading.enumerate():
                if thread.name == "compile-ahead":
                    thread.join()
            watcher = threading.Thread(
                target=_report_speed, args=(folder, time.monotonic() - began), daemon=True
            )
            wait_for_card()
            watcher.start()

    jax.monitoring.register_event_duration_secs_listener(after_event)
    sys.exit(pretrain.main(arguments) or "The run has ended before it was timed.")


def _report_speed(folder: Path, start_secs: float) -> None:
    lines: list[dict[str, Any]] = []
    while len(lines) < _WARM_LINES + _TIMED_LINES:
        time.sleep(0.2)
        lines = [line for line in read_run(folder).records if "tokens_per_sec" in line]
    rates, last = [line["tokens_per_sec"] for line in lines[_WARM_LINES:]], lines[-1]
    report({
        "tokens_per_sec": round(statistics.harmonic_mean(rates)), "lines": [round(x) for x in rates],
        "start_secs": round(start_secs), "loss": last["loss"], "skipped": last["skipped"],
        "memory_bytes": last["memory_bytes"],
    })  # fmt: skip


def train_in_pair(arguments: list[str]) -> int:
    """Trains in two processes on the one card, which NCCL takes for two hosts and connects over loopback."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        group = ["--coordinator", f"127.0.0.1:{probe.getsockname()[1]}", "--processes", "2", "--process"]
    command = [sys.executable, "-m", "scape_gasloc", "train", *arguments, *group]
    environment = os.environ | {"NCCL_IB_DISABLE": "1", "NCCL_DEBUG": "WARN", "JAX_LOCAL_DEVICE_IDS": "0"}
    processes = [subprocess.Popen([*command, i], env=environment | {"NCCL_HOSTID": f"host{i}"}) for i in "01"]
    return max(abs(process.wait()) for process in processes)


def summarize(folder: Path) -> Result:
    run = read_run(folder)
    curve = {
        line["step"]: round(line["validation_loss"], 4) for line in run.records if "validation_loss" in line
    }
    kept = {name: run.summary[name] for name in ("parameters", "skipped", "bytes_sent_total", "secs")}
    return {"loss": round(run.summary["validation_loss"], 4), **kept, "curve": curve}


def main(kind: str, folder: Path, arguments: list[str]) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    arguments = [*arguments, "--run.folder", str(folder)]
    alone = [*arguments, "--processes", "1"]  # also inside a scheduler's job of several tasks
    if kind == "speed":
        measure_speed(folder, alone)
    if code := train_in_pair(arguments) if kind == "pair" else pretrain.main(alone):
        sys.exit(code)
    result = summarize(folder)
    shutil.rmtree(folder)  # a checkpoint of eight workers takes gigabytes
    report(result)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
