"""Times the trainer's first step, and its steps on a slow link with and without overlap."""

import contextlib
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile

from scape_gasloc.report import metrics
from scripts.bench._lib.common import shaped

_DEMO = (sys.executable, *"-m scape_gasloc train --config demo --optimizer.name adamw --eval.every 0".split())
_ON_OWN_CORE = ("sh", "-c", 'exec taskset -c "$(printenv "CORE$JAX_PROCESS_ID")" "$@"', "sh")
_LINES = 6  # of five steps each, in each phase


def first_step_secs(bits: int) -> float:
    """Returns the time until the first step of `--config demo` has ended, with no compilation cache. 0 bits is dense."""
    flags = "--mesh.data 4 --run.steps 2 --eval.final_batches 1" + f" --optimizer.bits {bits}" * bool(bits)
    with tempfile.TemporaryDirectory() as folder:
        command = [*_DEMO, *flags.split(), "--run.folder", f"{folder}/run"]
        environment = os.environ | {"JAX_COMPILATION_CACHE_DIR": f"{folder}/cache"}
        said = subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)
    return float(re.findall(r"first step after (\S+) s", said)[0])


def step_secs(overlap: bool) -> dict[str, dict[str, float]]:
    """Returns the median step time and shares of two processes, whose link is by turns slow and fast."""
    flags = "--optimizer.bits 2 --model.vocab_size 1024 --data.global_batch 16 --mesh.data 2 --log.every 5"
    flags += f" --optimizer.overlap {overlap} --schedule.warmup_fraction 0.002 --checkpoint.every 0"
    cores = sorted(os.sched_getaffinity(0))
    lines: dict[str, list[dict[str, float]]] = {"slow": [], "fast": []}
    with tempfile.TemporaryDirectory() as name, shaped(2, bandwidth="10mbit") as cluster:
        folder = pathlib.Path(name, "run")
        command = [*_ON_OWN_CORE, *_DEMO, *flags.split(), "--run.folder", str(folder)]
        cluster.start(command, environment={"CORE0": str(cores[0]), "CORE1": str(cores[-1])})

        def logged() -> list[dict[str, float]]:
            return metrics.read(folder) if (folder / "metrics.jsonl").exists() else []

        for phase in [*lines] * 2:
            cluster.set_bandwidth("10mbit" if phase == "slow" else None)
            first = max(len(logged()), 1) + 1  # the line under way has steps at the last speed
            while len(new := logged()[first:]) < _LINES:
                with contextlib.suppress(TimeoutError):
                    raise RuntimeError(f"The trainer ended early, with the exit code {cluster.wait(1)}.")
            lines[phase] += [x | {"step_secs": 16 * 128 / x["tokens_per_sec"]} for x in new]
    names = [x for x in lines["slow"][0] if x == "step_secs" or x.endswith("_share")]
    return {
        phase: {name: statistics.median(x[name] for x in lines[phase]) for name in names} for phase in lines
    }
