"""Measures in a quarter of an hour what our runs on CPUs cannot show. It needs one GPU, and no data or network.

    python scripts/gpu/hour.py
    python scripts/gpu/hour.py --only 'speed-*' 'torch-*' --torch-python ~/torch/bin/python --out runs/speed

The jobs have these names, and run in this order:

    kernels          compares every GPU kernel with plain JAX.
    model            compares the gradients of packed documents in bfloat16 with those of plain float32.
    speed-CONFIG     tokens per second of the trainer, as one worker of that configuration.
    torch-CONFIG     the same for compiled PyTorch, if --torch-python has it.
    update-METHOD    the time of an update of llama500m, as one of eight workers.
    pair-METHOD      a short run in two processes over NCCL. solo-METHOD is the same run in one.
    loss-METHOD-RATE eight workers train a Llama of 17 M parameters, at the best rate of dense AdamW or AdamS.

Jobs compile side by side, and a timed one has the card alone. Each result is written to gpu_hour.json in --out at once, and
the same command goes on with those that are missing. The logs are in work/. The largest model needs a card of 80 GB.
Without a GPU the models are tiny, two kernels are interpreted, and the times mean nothing.

Exit codes: 0 all that ran was right; 1 a job failed, and is tried again next time; 2 wrong settings; 130 after Ctrl-C.
"""

import dataclasses
import fnmatch
import json
import math
import os
import signal
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax

from pallas_kernels._dispatch import MIN_CAPABILITY
from scape_gasloc import _json
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _cli
from scape_gasloc.config import preset, update
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.distributed import gpu_models
from scape_gasloc.train.mesh import are_gpus_hidden, idle_gpus
from scripts.bench._lib.common import save
from scripts.gpu import _hour_plan as plan
from scripts.gpu import _hour_report as report
from scripts.gpu._jobs import Job, run_jobs
from scripts.gpu.check import ROOT, surroundings

_KERNELS_SECS = 75  # about as long as the timed jobs compile
_TEXT_MB = {"gpu": 200, "cpu": 1}
_ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    "PYTHONUNBUFFERED": "1",
    "CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0],
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # since the jobs share the card
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """How long to run, and what."""

    minutes: float = 15.0
    """Time after which the remaining jobs are left for the next call."""
    out: Path = Path("runs/gpu_hour")
    """Folder of the results."""
    only: tuple[str, ...] = ("*",)
    """Patterns of the jobs' names."""
    torch_python: str = sys.executable
    """A Python that has PyTorch, which often needs other CUDA libraries than JAX."""
    text: Path = Path(sysconfig.get_path("purelib"))
    """Folder whose .py files are the text for the losses. By default the installed packages."""


def find_device() -> dict[str, Any]:
    """Asks another process, since JAX keeps memory on a GPU in each one that looks at it."""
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
    if device["platform"] != "cpu" and float(device["compute_capability"] or 0) < MIN_CAPABILITY:
        raise ValueError(
            f"the GPU must have compute capability {MIN_CAPABILITY} for bfloat16, got {device['device']}."
        )
    return device


def _job(name: str, module: str, *arguments: Any, python: str = sys.executable) -> Job:
    return Job(name, [python, "-m", f"scripts.gpu.{module}", *map(str, arguments)], _ENVIRONMENT)


def _train_job(name: str, kind: str, config: str, changes: plan.Settings, platform: str) -> Job:
    changes = changes | {
        "mesh.platform": platform,
        "model.dtype": "float32" if platform == "cpu" else "bfloat16",
    }
    return _job(name, "_train_job", kind, name, "--config", config, *as_flags(changes).split())


def timed_jobs(settings: Settings, platform: str) -> Iterator[Job]:
    """Yields the jobs that need the card alone, and those that run while these compile."""
    small = plan.SIZES["cpu"] if platform == "cpu" else None
    flags = ["--quick", "--ops", "select_rows", "apply_pass"] if small else ["--seconds", _KERNELS_SECS]
    yield _job("kernels", "_untimed_job", "kernels", *flags)
    yield _job("model", "_untimed_job", "model")
    yield _job(
        "text",
        "_untimed_job",
        "text",
        settings.text.absolute(),
        plan.SIZES[platform].vocab_size,
        _TEXT_MB[platform],
    )
    find_torch = "import importlib.util as u, sys; sys.exit(not u.find_spec('torch'))"
    has_torch = subprocess.run([settings.torch_python, "-c", find_torch]).returncode == 0
    for name, (start, special) in plan.SPEED_RUNS.items():
        changes = plan.speed_settings(name, small)
        yield _train_job(f"speed-{name}", "speed", start, changes, platform)
        if has_torch and not special:
            config = update(preset(start), changes)
            data, model = config.data, json.dumps(config.model.build().to_dict())
            batch = data.global_batch // data.accumulate, data.length, data.accumulate
            yield _job(f"torch-{name}", "torch_job", model, *batch, python=settings.torch_python)
    shape = json.dumps(small.shape() | {"model.n_kv_heads": 1} if small else {})
    for method, changes in plan.METHODS.items():
        if not {"outer.name", "optimizer.overlap"} & changes.keys():  # which have the update of another
            yield _job(f"update-{method}", "_update_job", method, shape)


def pair_jobs(platform: str) -> Iterator[Job]:
    for method in (x for x in plan.METHODS if x not in ("adams", "scape-0.01")):
        changes = plan.Trial(plan.PAIR_SIZES[platform], method, workers=2).settings()
        changes |= {"data.source": "stdlib"}
        yield _train_job(f"pair-{method}", "pair", "llama134m", changes, platform)
        yield _train_job(f"solo-{method}", "loss", "llama134m", changes, platform)


def spend(settings: Settings, platform: str, result: dict[str, Any], until: float) -> None:
    """Runs the jobs that `result` lacks, and saves it after each."""
    work, done = settings.out / "work", result["jobs"]
    is_chosen = lambda name: any(fnmatch.fnmatchcase(name, x) for x in settings.only)  # noqa: E731
    methods = [x for x in plan.METHODS if is_chosen(plan.Trial(plan.SIZES[platform], x).name)]
    if not (work / "text").exists():
        done.pop("text", None)

    def is_wanted(name: str) -> bool:
        # `methods` has chosen the losses at every rate, and these need the text.
        return bool(methods) if name == "text" or name.startswith("loss-") else is_chosen(name)

    def run(jobs: Iterator[Job], about: dict[str, Any]) -> bool:
        due = [x for x in jobs if x.name not in done and is_wanted(x.name)]
        for job, found in run_jobs(due, work, (os.process_cpu_count() or 1) + 2, until):
            done[job.name] = about.get(job.name, {}) | found
            save(settings.out / "gpu_hour.json", result, indent=1)
            print(f"{until - time.monotonic():4.0f} s left: {report.line(job.name, found)}", flush=True)
        return bool(due) and time.monotonic() < until

    run(timed_jobs(settings, platform), {})
    run(pair_jobs(platform), {})
    while "tokens" in done.get("text", {}):
        trials = list(plan.trials(plan.SIZES[platform], methods, done))
        together = {"data.source": "text", "mesh.together": True}
        jobs = (_train_job(x.name, "loss", "llama134m", x.settings() | together, platform) for x in trials)
        if not run(jobs, {x.name: {"method": x.method, "rate": x.size.rate} for x in trials}):
            return


def load_results(path: Path, task: dict[str, Any]) -> dict[str, Any]:
    """Returns the results of earlier calls without the failed jobs. Raises ValueError if they are of another task."""
    if not path.exists():
        return {"task": task, "calls": [], "jobs": {}}
    try:
        result = _json.loads(path.read_bytes())
        result["jobs"] = {name: found for name, found in result["jobs"].items() if "error" not in found}
        before = result["task"]
        other = [f"{key} was {before[key]}, is {now}" for key, now in task.items() if before[key] != now]
    except ValueError, KeyError, TypeError:
        other = ["it is no file of this command"]
    if other:
        raise ValueError(f"{path} holds results of another task: {'; '.join(other)}. Use another --out.")
    return result


def main(settings: Settings) -> int:
    """Prints the tables, and returns the exit code."""
    if not 0 < settings.minutes < math.inf:
        raise ValueError(f"--minutes must be above 0, got {settings.minutes}. Try 15.")
    until, out = time.monotonic() + 60 * settings.minutes, settings.out
    (out / "work").mkdir(parents=True, exist_ok=True)
    device = find_device()
    jax.config.update("jax_platforms", "cpu")  # This process leaves the card to those that it starts.
    with runs.lock_run(out / "work"):
        result = load_results(out / "gpu_hour.json", {"device": device["device"]})
        print(f"measuring one {device['device']}; the logs are in {out / 'work'}", flush=True)
        result["calls"].append(call := surroundings() | device | {"cores": os.process_cpu_count()})
        try:
            spend(settings, device["platform"], result, until)
        finally:
            call["secs"] = round(time.monotonic() - until + 60 * settings.minutes)
            save(out / "gpu_hour.json", result, indent=1)
            print(report.text(result["jobs"]))
            report.draw(result["jobs"], out / "gpu_hour.png")
    if time.monotonic() >= until:
        print("The time is over. The same command goes on from here.")
    return int(any("error" in found for found in result["jobs"].values()))


if __name__ == "__main__":
    # A scheduler or a lost terminal ends the command as Ctrl-C does, so that no job stays behind on the card.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # as nohup sets it
            signal.signal(number, signal.default_int_handler)
    sys.exit(_cli.run(main, Settings, __doc__))
