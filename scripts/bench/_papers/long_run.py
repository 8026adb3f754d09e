"""The SCAPE paper's 100,000 steps: the trainer's `llama500m` with a small model and batch, resumed several times."""

import dataclasses
import itertools
import pathlib
import re
import subprocess
import time
from typing import Any

import numpy as np
import psutil

from scape_gasloc.report import metrics
from scripts.bench._lib import english, journal
from scripts.bench._lib.trainer import PRETRAIN, shrunk

_SEGMENTS = 5
# Name -> what differs from the paper's recipe. In its authors' logs, the gradient's norm stays below the limit.
VARIANTS = {
    "published": "",
    "unclipped": "--optimizer.clip_norm 0",
    "compensated": "--optimizer.rule compensated",
}


@dataclasses.dataclass(frozen=True)
class LongRun:
    """SCAPE at a density, or dense AdamS at density 1. The defaults take about three hours on one core."""

    density: float = 1.0
    steps: int = 100_000
    size: float = 0.3
    rows: int = 24
    variant: str = "published"

    def __repr__(self) -> str:
        """Names the run's folder, which for the published rule is the one that earlier releases began."""
        fields = [f"{key}={x!r}" for key, x in dataclasses.asdict(self).items() if x != "published"]
        return f"LongRun({', '.join(fields)})"

    def _methods(self) -> set[str]:
        return {"adams" if self.density == 1 else "scape"} | ({self.variant} & {"compensated"})


def _flags(run: LongRun) -> list[str]:
    """Returns what differs from `llama500m`, whose optimizer and schedule stay."""
    method = "--optimizer.name adams" if run.density == 1 else f"--optimizer.density {run.density}"
    every = f"--eval.every {max(run.steps // 100, 1)} --log.every {max(run.steps // 1000, 1)}"
    return f"{shrunk(run.size, run.rows)} --run.steps {run.steps} {every} {method} {VARIANTS[run.variant]}".split()


def train(text: pathlib.Path, work: pathlib.Path, run: LongRun) -> dict[str, Any]:
    """Returns the final loss, the validation curve, and the step time and memory of each segment between resumes."""
    folder = work / english.key_of(run)
    samples = folder.with_suffix(".jsonl")
    new = ["--config", "llama500m", *_flags(run), "--data.source", str(text), "--run.folder", str(folder)]
    while not (folder / "summary.json").exists():
        arguments = ["--resume", str(folder)] if (folder / "config.json").exists() else new
        _train_segment(arguments, run.steps, samples)
    records = metrics.read(folder)
    steps, losses = metrics.series(records, "validation_loss")
    *curve, (_, loss) = [(step, round(x, 5)) for step, x in zip(steps, losses, strict=True)]
    segments = [list(x) for _, x in itertools.groupby(journal.read(samples), lambda x: x["pid"])]
    logged = [x for x in records if "tokens_per_sec" in x]
    return {
        "loss": loss,  # on the whole validation split, of which the curve has a part
        "curve": curve,
        "training_loss": float(np.mean([x["loss_mean"] for x in logged if x["step"] > 0.99 * run.steps])),
        "clipped": float(np.mean([x["clip_factor"] < 1 for x in logged])),  # share of the logged steps
        "bytes": records[-1]["bytes_sent_total"],
        "segments": [_resources(x) for x in segments if len(x) > 2],
    }


def _train_segment(arguments: list[str], steps: int, samples: pathlib.Path) -> None:
    """Trains up to the next fifth of the run, and then preempts the trainer with SIGTERM, as Slurm does."""
    length, end, preempted = max(steps // _SEGMENTS, 1), 0, False
    command = [*PRETRAIN, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as trainer:
        for line in trainer.stdout or ():
            print(line, end="", flush=True)
            if preempted or not (found := re.match(r"step (\d+)/", line)):
                continue
            # The trainer logs its peak memory, in which a leak would hide below that of the compilation.
            step, rss = int(found[1]), psutil.Process(trainer.pid).memory_info().rss
            journal.add(samples, {"pid": trainer.pid, "step": step, "secs": time.monotonic(), "rss": rss})
            end = end or (step // length + 1) * length
            if preempted := end < step < steps:  # at `end` itself it would interrupt an evaluation
                trainer.terminate()
    if trainer.returncode and not preempted:
        raise subprocess.CalledProcessError(trainer.returncode, command)


def _resources(samples: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns a segment's step time, and the median resident memory in each third of it."""
    steps, secs, rss = ([x[key] for x in samples] for key in ("step", "secs", "rss"))
    return {
        "steps": [steps[0], steps[-1]],
        # The fastest decile leaves out evaluations, checkpoints and other load on the machine.
        "step_ms": round(1e3 * float(np.quantile(np.diff(secs) / np.diff(steps), 0.1)), 1),
        "memory_mb": [round(float(np.median(x)) / 1e6) for x in np.array_split(rss, 3)],
    }
