"""Checks on two hosts with a link of known speed what the trainer sends, what it reports, and what `plan` advises.

    python scripts/bench/nodes.py --text data/ladder --out runs/nodes

The hosts are on this machine, each with its own boot id, network interface and half of the cores. The command resumes where
it was stopped. The parts `share`, `advice` and `overlap` are timings, which need an idle machine.
"""

import collections
import contextlib
import dataclasses
import functools
import math
import os
import pathlib
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any

from scape_gasloc import models
from scape_gasloc.commands import _cli, plan
from scape_gasloc.launch import Cluster, interface
from scape_gasloc.report import metrics
from scape_gasloc.report._units import ESTIMATED, SHARE
from scape_gasloc.simulate._time_to_loss import Candidate, fastest
from scripts.bench._lib import english, journal, revisions
from scripts.bench._lib.common import shaped
from scripts.bench._lib.folder import bind_to_text
from scripts.bench._lib.processes import ROOT
from scripts.bench._lib.study import Row, Study, write_table

MBITS = (4, 40, 400)
TOKENS = 4096  # of a timed step
_PHASE_SECS = 4.0  # of training at each speed
_AS_HOST = """
cat /proc/sys/kernel/random/uuid > "$0/boot_id$JAX_PROCESS_ID"
mount --bind "$0/boot_id$JAX_PROCESS_ID" /proc/sys/kernel/random/boot_id
exec taskset -c "$(printenv "CORES$JAX_PROCESS_ID")" "$@"
"""
# Name -> its flags, and those of a mesh with one worker for each device.
METHODS = {
    "`compress`": ("--optimizer.bits 2", "--mesh.data 8"),
    "`onebit`": ("--optimizer.name onebit --optimizer.whiten False", "--mesh.data 8"),
    "SCAPE, density 0.1": (
        "--optimizer.name scape --optimizer.density 0.1 --optimizer.whiten False",
        "--mesh.data 8",
    ),
    "GASLoC in `int8`, per round": (
        "--outer.name gasloc --outer.payload_dtype int8 --outer.local_steps 1",
        "--mesh.worker 8 --mesh.data 1",
    ),
    "GASLoC in `int4`, per round": (
        "--outer.name gasloc --outer.payload_dtype int4 --outer.local_steps 1",
        "--mesh.worker 8 --mesh.data 1",
    ),
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """Runs on two hosts."""

    text: pathlib.Path
    """A folder that scape-gasloc prepare made, with at most 1,024 ids."""
    out: pathlib.Path
    """Folder for the runs and their tables."""
    parts: tuple[str, ...] = ("bytes", "loss", "share", "advice", "overlap")
    """bytes reads the interface's counters, loss compares compress with dense training, share checks the reported share of
    communication, advice times all candidates of plan, and overlap times steps with and without it."""


@dataclasses.dataclass(frozen=True)
class Run:
    """Arguments of the trainer. With `mbits`, the run is timed at each of these speeds in turn, of which 0 is no limit."""

    arguments: str
    hosts: int = 2
    devices: int = 1
    mbits: str = ""

    def _methods(self) -> set[str]:
        return revisions.of_flags(self.arguments)


class ByteCounter:
    """A tracker that notes what the first host's interface has sent, with all headers."""

    def __init__(self, folder: pathlib.Path, settings: Mapping[str, Any]):
        self._path = folder / "sent.jsonl"

    def write(self, step: int, values: Mapping[str, Any]) -> None:
        if "loss" in values:
            journal.add(self._path, {"step": step, "bytes": interface.sent()().bytes})

    def close(self) -> None:
        pass


def task(size: float, tokens: int, steps: int) -> str:
    """Returns the flags of a Llama with AdamW, at the settings that compress.py has for its dense runs."""
    model = english.model_of(size)
    shape = " ".join(
        f"--model.{x} {getattr(model, x)}" for x in ("vocab_size", "n_layers", "width", "n_heads", "ff_width")
    )
    return (
        f"--config demo {shape} --model.n_kv_heads {model.n_heads} --model.tie_embeddings False --data.length 64 "
        f"--data.global_batch {tokens // 64} --run.steps {steps} --optimizer.name adamw --optimizer.b1 0.95 "
        "--optimizer.b2 0.99 --optimizer.embedding_factor 5.66 --optimizer.no_decay norm embed "
        "--schedule.learning_rate 0.0113 --schedule.end_learning_rate 0.00113 --schedule.warmup_fraction 0.2"
    )


def train(text: pathlib.Path, run: Run) -> dict[str, Any]:
    """Returns a run's final loss and bytes per step, or its tokens per second and reported share at each speed."""
    speeds, cores = [1e6 * float(x) or None for x in run.mbits.split()], sorted(os.sched_getaffinity(0))
    environment = {f"CORES{i}": ",".join(map(str, cores[i::2] or cores)) for i in range(2)}
    environment |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(run.devices), "PYTHONPATH": str(ROOT)}
    flags = (
        f"{run.arguments} --eval.every 0 --checkpoint.every 0 --log.every 2 --log.tensorboard False --log.telemetry False "
        "--log.trackers scripts.bench.nodes:ByteCounter"
    )
    said: collections.deque[str] = collections.deque(maxlen=40)
    with (
        tempfile.TemporaryDirectory() as name,
        shaped(run.hosts, bandwidth=next(iter(speeds), None)) as cluster,
    ):
        folder = pathlib.Path(name) / "run"
        command = [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            _AS_HOST,
            name,
            sys.executable,
            "-m",
            "scape_gasloc",
            "train",
        ]
        command += [*flags.split(), "--data.source", str(text), "--run.folder", str(folder)]
        cluster.start(command, environment=environment, on_line=lambda n, line: said.append(f"[{n}] {line}"))
        with contextlib.suppress(ChildProcessError):
            if speeds:
                return {"loss": math.nan, "phases": [_time_phase(cluster, folder, speed) for speed in speeds]}
        if cluster.wait() or speeds:
            raise RuntimeError("\n".join([f"{run} ended early: {cluster.failure}", *said]))
        # SCAPE's first steps are dense, and the last line is written when no further step is under way.
        _, first, *_, last, _ = journal.read(folder / "sent.jsonl")
        sent = (last["bytes"] - first["bytes"]) / (last["step"] - first["step"])
        return {"loss": metrics.series(metrics.read(folder), "validation_loss")[1][-1], "bytes": sent}


def _time_phase(cluster: Cluster, folder: pathlib.Path, bandwidth: float | None) -> dict[str, Any]:
    """Sets the link's speed, and returns the medians of the lines that the run then logs."""
    cluster.set_bandwidth(bandwidth)
    first = len(metrics.read(folder)) + 1  # the line under way has a compilation, or steps at the last speed
    while (
        len(lines := metrics.read(folder)[first:]) < 3 or lines[-1]["secs"] - lines[0]["secs"] < _PHASE_SECS
    ):
        with contextlib.suppress(TimeoutError):
            raise ChildProcessError(cluster.wait(0.5))
    return {
        x: statistics.median(line.get(x, 0) for line in lines) for x in ("tokens_per_sec", SHARE, ESTIMATED)
    }


def bytes_table(study: Study[Run]) -> Iterator[Row]:
    parameters = models.num_params(english.model_of(3.0))
    for name, (flags, flat) in METHODS.items():
        row = {"bits per parameter and step": name}
        for column, mesh in (("one worker per device", flat), ("one per node", "")):
            run = Run(f"{task(3.0, 512, 16)} --eval.final_batches 1 {flags} {mesh}", devices=4)
            row[column] = f"{8 * study.result(run)['bytes'] / parameters:.2f}"
        yield row


def loss_table(study: Study[Run]) -> Iterator[Row]:
    dense = study.result(Run(f"{task(1.0, 2048, 1020)} --mesh.data 1", hosts=1))["loss"]
    compressed = study.result(Run(f"{task(1.0, 2048, 1020)} --optimizer.bits 2", devices=4))["loss"]
    yield {"loss in float32": f"{dense:.3f}", "`compress`, one worker per node": f"{compressed - dense:+.3f}"}


def share_table(study: Study[Run]) -> Iterator[Row]:
    """Compares the reported share with the time that the same run saves when the link's limit is lifted."""
    rounds = "--outer.name diloco --outer.payload_dtype int4 --outer.local_steps 5"
    for name, flags in {
        "float32": "",
        "`compress`": "--optimizer.bits 2",
        "DiLoCo in `int4`": rounds,
    }.items():
        row = {"reported / measured share": name}
        for mbit in MBITS:
            # The two speeds take turns, since the machine's own speed drifts.
            phases = study.result(Run(f"{task(0.3, TOKENS, 10_000)} {flags}", mbits=f"{mbit} 0 " * 3))[
                "phases"
            ]
            slow, free = (statistics.median(x["tokens_per_sec"] for x in phases[i::2]) for i in range(2))
            row[f"{mbit} Mbit/s"] = (
                f"{statistics.median(x[SHARE] for x in phases[::2]):.0%} / {1 - slow / free:.0%}"
            )
        yield row


def overlap_table(study: Study[Run]) -> Iterator[Row]:
    """Times steps of `compress` after the warm-up, on links where its exchange takes most of the computation's time."""
    for name, overlap in (("`compress`", False), ("with overlap", True)):
        flags = f"--optimizer.bits 2 --schedule.warmup_fraction 0 --optimizer.overlap {overlap}"
        phases = study.result(Run(f"{task(1.0, TOKENS, 10_000)} {flags}", mbits="15 18 0 " * 4))["phases"]
        row = {"ms per step": name}
        for i, link in enumerate(("15 Mbit/s", "18 Mbit/s", "no limit")):
            row[link] = f"{1e3 * TOKENS / statistics.median(x['tokens_per_sec'] for x in phases[i::3]):.0f}"
        yield row


def advice_table(study: Study[Run]) -> Iterator[Row]:
    """Starts each candidate's command, and multiplies its measured step time by its steps."""
    (alone,) = study.result(Run(f"{task(0.3, TOKENS // 2, 10_000)} --mesh.data 1", hosts=1, mbits="0"))[
        "phases"
    ]

    def measured_secs(x: Candidate, phase: int) -> float:
        # Only the first steps are timed, so the warm-up without overlap is timed as a run of its own.
        if x.config.optimizer.overlap:
            flags, early = (
                ("--optimizer.overlap False", "--schedule.warmup_fraction 0"),
                x.config.schedule.warmup_fraction,
            )
            return early * whole_secs(x, phase, flags[0]) + (1 - early) * whole_secs(x, phase, flags[1])
        return whole_secs(x, phase)

    def whole_secs(x: Candidate, phase: int, *flags: str) -> float:
        run = Run(" ".join([*x.arguments, *flags]), x.config.linked_workers, mbits=" ".join(map(str, MBITS)))
        return x.config.run.steps * TOKENS / study.result(run)["phases"][phase]["tokens_per_sec"]

    def label(x: Candidate) -> str:
        return f"`{x.name}`" + f", rounds of {x.step.local_steps:g}" * (x.config.outer.name != "none")

    for phase, mbit in enumerate(MBITS):
        flags = f"--workers 2 --bandwidth {mbit}mbit --device cpu --tokens-per-sec {alone['tokens_per_sec']}"
        arguments = f"{task(0.3, TOKENS, 3000)} {flags}".split()
        options, config, added = plan._parse(arguments)
        candidates = plan._make_search(arguments, plan.make_plan(config, options)[0], added).candidates()
        secs = functools.partial(measured_secs, phase=phase)
        advised, best = fastest(candidates), min(candidates, key=secs)
        yield {
            "Mbit/s": str(mbit),
            "advice": label(advised),
            "predicted (s)": f"{advised.total_secs:.0f}",
            "measured (s)": f"{secs(advised):.0f}",
            "fastest candidate (s)": f"{secs(best):.0f}, {label(best)}",
        }


def main(settings: Settings) -> None:
    """Runs what the folder lacks, and writes the tables."""
    tables = {
        "bytes": bytes_table,
        "loss": loss_table,
        "share": share_table,
        "advice": advice_table,
        "overlap": overlap_table,
    }
    if unknown := [x for x in settings.parts if x not in tables]:
        raise ValueError(f"parts must be among {', '.join(tables)}, got {unknown[0]!r}.")
    bind_to_text(settings.out, settings.text)
    study = Study(settings.out / "runs.jsonl", functools.partial(train, settings.text.absolute()))
    for name in settings.parts:
        write_table(settings.out, name, list(tables[name](study)))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
