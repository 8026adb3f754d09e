"""Spends some minutes of one GPU on what our runs on CPUs cannot show: the kernels, and a table of larger models.

    python scripts/gpu/hour.py --minutes 25
    python scripts/gpu/hour.py --minutes 5 --methods adamw onebit --no-kernels --out runs/two-methods

First the kernels are checked and timed, in a fifth of the time. Then 8 workers that share the card train a byte-level Llama
of 32 M parameters, and later one of 101 M, on the sources of Python's library: by AdamW, onebit, DiLoCo, GASLoC and SCAPE,
each with several learning rates and three seeds, as far as the minutes reach. Without a GPU the models are small, and two
kernels are interpreted. A size that does not fit the card is left out, and one of 8 GB trains 20 M parameters. Nothing has
to be prepared or downloaded.

The same command goes on where it was, also within a run. It leaves gpu_hour.json and gpu_hour.png in --out, and under work/
the logs and the checkpoint of an unfinished run, which takes some seconds beyond the minutes.

Exit codes: 0 all that ran was right; 1 a kernel or a run failed, and is tried again next time; 2 wrong settings; 130 after
Ctrl-C.
"""

import dataclasses
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import jax

from pallas_kernels._dispatch import MIN_CAPABILITY
from scape_gasloc import _json
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _cli
from scape_gasloc.config import preset, update
from scape_gasloc.distributed import gpu_models
from scape_gasloc.launch import parse_bandwidth
from scape_gasloc.report import read_run
from scape_gasloc.report.progress import duration
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train.mesh import are_gpus_hidden, idle_gpus
from scripts.bench._lib.common import require_among, save
from scripts.gpu import _hour_plan
from scripts.gpu import _hour_report as report
from scripts.gpu._hour_plan import METHODS, SIZES, WORKERS, Size, Trial, trials
from scripts.gpu._settings import PARAMETERS
from scripts.gpu.check import ROOT, surroundings

_KERNELS_SHARE, _KERNELS_SECS = 0.2, 330.0
_SAVE_SECS = 120.0  # for a process that was told to stop
_ENVIRONMENT = {"PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))}


@dataclasses.dataclass(frozen=True)
class Settings:
    """How long to run, and what."""

    minutes: float = 60.0
    """Time to spend in this call."""
    out: Path = Path("runs/gpu_hour")
    """Folder of the results."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to train."""
    bandwidth: str = "100mbit"
    """Rate of each worker's link, for the simulated time."""
    kernels: bool = True
    """Check and time the kernels."""


def find_device() -> dict[str, Any]:
    """Asks another process, since JAX takes most of a GPU's memory in each one that looks at it."""
    code = "import json; from scripts.gpu import _tasks; print(json.dumps(_tasks.describe_device()))"
    done = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | _ENVIRONMENT, stdout=subprocess.PIPE, text=True
    )
    if done.returncode:
        raise ValueError("JAX could not start its devices, as it said above.")
    device = json.loads(done.stdout.splitlines()[-1])
    if device["platform"] == "cpu" and gpu_models() and not are_gpus_hidden():
        no_cuda = 'This machine has a GPU, but JAX lacks CUDA: pip install -c constraints.txt ".[cuda]".'
        raise ValueError(f"{idle_gpus() or no_cuda} JAX_PLATFORMS=cpu runs in small on the CPU.")
    return device


def has_bfloat16(device: dict[str, Any]) -> bool:
    """Whether it is an NVIDIA GPU that multiplies bfloat16, which the kernels need too."""
    version = device["compute_capability"]
    return version.replace(".", "").isdecimal() and float(version) >= MIN_CAPABILITY


def run_until(arguments: list[str], log: Path, until: float) -> int | None:
    """Runs Python in the folder of `log`; returns its exit code, or None if it was stopped at time.monotonic() = `until`."""
    with log.open("a") as file:
        # In a session of its own: a Ctrl-C and ours would be two signals, on which the trainer leaves without saving.
        process = subprocess.Popen(
            [sys.executable, "-u", *arguments], cwd=log.parent, env=os.environ | _ENVIRONMENT, stdout=file,
            stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
    try:
        return process.wait(max(0.0, until - time.monotonic()))
    except subprocess.TimeoutExpired:
        return None
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(_SAVE_SECS)
        except subprocess.TimeoutExpired, KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def check_kernels(device: dict[str, Any], work: Path, secs: float, until: float) -> dict[str, Any] | None:
    """The results of scripts/gpu/check.py, of whose checks only those that failed are listed; None if the time ran out."""
    if device["platform"] == "cpu":
        flags = ["--quick", "--ops", "select_rows", "apply_pass"]
    elif has_bfloat16(device):
        flags = ["--seconds", str(secs), "--parameters", str(PARAMETERS)]
    else:
        return {"verdict": f"none runs here: they need compute capability {MIN_CAPABILITY}"}
    out, log = work / "gpu_check.json", work / "gpu_check.log"
    out.unlink(missing_ok=True)
    code = run_until(["-m", "scripts.gpu.check", *flags, "--out", out.name], log, until)
    if code is None:
        return None
    found = _json.loads(out.read_text()) if out.exists() else {"checks": []}
    statuses = [row["status"] for row in found["checks"]]
    counts = ", ".join(f"{statuses.count(status)} {status}" for status in dict.fromkeys(statuses))
    if unchecked := found.get("unchecked"):
        counts += f"; still to run: python scripts/gpu/check.py --ops {' '.join(unchecked)}"
    # The times of interpreted kernels mean nothing.
    kept = ("errors",) if device["platform"] == "cpu" else ("errors", "goals", "update", "bandwidth")
    return {
        "verdict": f"checks: {counts or 'none'}" + " (FAILED)" * bool(code),
        "problems": [row for row in found["checks"] if row["status"] in ("wrong", "error")],
        **{name: found.get(name, []) for name in kept},
        **({"error": _last_words(log)} if code else {}),
    }


def train(trial: Trial, common: dict[str, Any], work: Path, until: float) -> dict[str, Any] | None:
    """Starts the trial or goes on with it; returns its results, or None if the time ran out."""
    folder, log = work / trial.name, work / f"{trial.name}.log"
    flags = ["--resume", trial.name]
    if not (folder / "config.json").exists():
        shutil.rmtree(folder, ignore_errors=True)
        save(work / "settings.json", trial.settings() | common | {"run.folder": trial.name})
        flags = ["--config", "demo", "--config-file", "settings.json"]
    # One process alone, also inside a job of several tasks.
    code = run_until(["-m", "scape_gasloc", "train", *flags, "--processes", "1"], log, until)
    if code is None:
        return None
    about = {"method": trial.method, "rate": trial.size.rate, "seed": trial.seed, "steps": trial.size.steps}
    if code:
        return about | {"error": f"exit code {code}: {_last_words(log)}"}
    run = read_run(folder)
    points = [record for record in run.records if "validation_loss" in record]
    keys = {"step": "step", "loss": "validation_loss", "simulated_secs": "simulated_secs"}
    figures = ("parameters", "simulated_secs", "tokens_per_sec", "secs", "skipped")
    curve = {
        name: [_round_metric(point.get(key, math.nan)) for point in points] for name, key in keys.items()
    }
    return about | {
        "loss": _round_metric(run.summary["validation_loss"]),
        "bytes_sent": round(run.summary["bytes_sent_total"]),
        **{key: _round_metric(run.summary[key]) for key in figures},
        "memory_bytes": max(record.get("memory_bytes", 0) for record in run.records),
        "curve": curve,
    }


def _round_metric(number: float) -> float | None:
    return round(number, 4) if math.isfinite(number) else None


def _last_words(log: Path) -> str:
    return " ".join(" ".join(log.read_text(errors="replace").splitlines()[-4:]).split())[-500:]


def load_results(path: Path, task: dict[str, Any]) -> dict[str, Any]:
    """The results of earlier calls; raises ValueError if they are of another task."""
    if not path.exists():
        return {"task": task, "calls": [], "kernels": None, "runs": {}}
    try:
        result = _json.loads(path.read_bytes())
        before = result["task"]
        other = [f"{key} was {before[key]}, is {now}" for key, now in task.items() if before[key] != now]
    except ValueError, KeyError, TypeError:
        other = ["it is no file of this command"]
    if other:
        raise ValueError(f"{path} holds results of another task: {'; '.join(other)}. Use another --out.")
    return result


def _fitting_sizes(device: dict[str, Any], methods: tuple[str, ...], common: dict[str, Any]) -> list[Size]:
    """Returns the sizes at which all methods fit the card, with a tenth to spare, or else a smaller one."""
    limit = 0.9 * 2**30 * device["jax_memory_limit_gib"] or math.inf

    def fits(size: Size) -> bool:
        configs = (update(preset("demo"), Trial(size, method).settings() | common) for method in methods)
        return all(estimate_memory(config, on_gpu=True).total_bytes <= limit for config in configs)

    return [size for size in SIZES["gpu"] if fits(size)] or [_hour_plan.SMALL_GPU_SIZE]


def spend(settings: Settings, device: dict[str, Any], result: dict[str, Any], until: float) -> bool:
    """Does what `result` lacks, and saves it after each part. Returns whether all is done."""
    work, path = settings.out / "work", settings.out / "gpu_hour.json"
    is_due = lambda found: found is None or "error" in found  # noqa: E731
    save(path, result)
    if settings.kernels and is_due(result["kernels"]):
        print(f"checking the kernels; their tables go to {work / 'gpu_check.log'}", flush=True)
        secs = min(_KERNELS_SECS, _KERNELS_SHARE * 60 * settings.minutes)
        result["kernels"] = check_kernels(device, work, secs, until)
        save(path, result)
    on_cpu = device["platform"] == "cpu"
    common = {
        "mesh.platform": "auto",
        "mesh.workers_per_device": 0 if on_cpu else WORKERS,
        "model.dtype": "bfloat16" if has_bfloat16(device) else "float32",
        "link.bandwidth": settings.bandwidth,
    }
    sizes = SIZES["cpu"] if on_cpu else _fitting_sizes(device, settings.methods, common)
    for trial in trials(sizes, settings.methods, result["runs"]):
        if not is_due(result["runs"].get(trial.name)):
            continue
        if time.monotonic() >= until:
            return False
        print(f"{duration(until - time.monotonic())} left: {trial.name} ...", flush=True)
        run = train(trial, common, work, until)
        if run is None:
            return False
        result["runs"][trial.name] = run
        save(path, result)
        print(f"  {run.get('error') or 'validation loss ' + str(run['loss'])}", flush=True)
        if "error" not in run:
            # A checkpoint of eight workers takes gigabytes.
            shutil.rmtree(work / trial.name, ignore_errors=True)
    return True


def main(settings: Settings) -> int:
    """Prints the tables; returns the exit code."""
    if not 0 < settings.minutes < math.inf:
        raise ValueError(f"--minutes must be above 0, got {settings.minutes}. Try 25.")
    require_among("--methods", settings.methods or ["none"], METHODS)
    parse_bandwidth(settings.bandwidth)
    until, out = time.monotonic() + 60 * settings.minutes, settings.out
    (out / "work").mkdir(parents=True, exist_ok=True)
    if "XLA_PYTHON_CLIENT_MEM_FRACTION" not in os.environ:
        share_of_card = os.environ.get("XLA_CLIENT_MEM_FRACTION", "0.9")
        _ENVIRONMENT["XLA_CLIENT_MEM_FRACTION"] = share_of_card
    device, call = find_device(), surroundings()
    jax.config.update("jax_platforms", "cpu")  # This process leaves the card to those that it starts.
    # The text is that of the running Python's library.
    task = {"device": device["device"], "bandwidth": settings.bandwidth, "python": call["python"]}
    with runs.lock_run(out / "work"):
        result = load_results(out / "gpu_hour.json", task)
        result["calls"].append(call | device | {"minutes": settings.minutes})
        print(f"{WORKERS} workers on one {device['device']}; logs are in {out / 'work'}", flush=True)
        is_done = False
        try:
            is_done = spend(settings, device, result, until)
        finally:
            show(result, out, is_done)
    return int(any("error" in part for part in (result["kernels"] or {}, *result["runs"].values())))


def show(result: dict[str, Any], out: Path, is_done: bool) -> None:
    """Prints the tables, and draws the picture."""
    files = [out / "gpu_hour.json"]
    if picture := report.picture(result):
        files.append(out / "gpu_hour.png")
        picture.savefig(files[-1], dpi=100)
    print(report.text(result) or "No run has ended yet.")
    if result["kernels"]:
        print(f"\nkernels, {result['kernels']['verdict']}")
    print(f"results: {', '.join(map(str, files))}")
    print("All runs were tried." if is_done else "The same command goes on from here.")


if __name__ == "__main__":
    # A scheduler or a lost terminal ends the command as Ctrl-C does, so that no trainer stays behind on the card.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # as nohup sets it
            signal.signal(number, signal.default_int_handler)
    sys.exit(_cli.run(main, Settings, __doc__))
