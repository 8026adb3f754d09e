"""Carries out a run as several processes: by our trainer, or by torch_worker.py with the same weights and batches."""

import collections
import contextlib
import dataclasses
import json
import os
import pathlib
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.config import ModelConfig, ScheduleConfig
from scape_gasloc.data._loader import eval_batches, make_loader
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.report import metrics
from scape_gasloc.train.schedules import make_schedule
from scripts.bench._lib import english
from scripts.bench._lib.common import make_links
from scripts.bench._lib.interface import LINK
from scripts.bench._lib.processes import HEAP_KEPT, ROOT
from scripts.bench._race.contestants import CONTESTANTS, DENSITY_WARMUP, OVERLAP
from scripts.bench._race.task import LENGTH, Run, threads

_HELD_OUT_ROWS = 512
_ON_OWN_CORES = 'exec taskset -c "$(printenv "CORES$JAX_PROCESS_ID")" "$@"'


@dataclasses.dataclass(frozen=True)
class Track:
    """Where runs take place.

    Attributes:
      text: a folder that `prepare` made.
      peer_python: of an environment with torch and torchft.
      compiled: whether the peers use torch.compile.
      round_trip_secs: of the slow links.
    """

    text: pathlib.Path
    peer_python: pathlib.Path | None
    compiled: bool
    round_trip_secs: float = 0.02

    def train(self, run: Run) -> dict[str, Any]:
        """Over links without limits: the final validation loss, its curve as (step, loss), and a step's mean bytes."""
        records = self._records(run, (), np.inf, evaluates=True)
        curve, sent = _series(records, "validation_loss"), _series(records, "bytes_sent_total")
        if not curve or curve[-1][0] != run.steps:
            return {"loss": np.nan, "curve": curve}
        return {"loss": curve[-1][1], "curve": curve, "bytes": round(sent[-1][1] / sent[-1][0])}

    def time(self, run: Run, mbits: Sequence[float], most_secs: float) -> dict[str, Any]:
        """Over these links, for up to about `most_secs`: the `clock` as (step, seconds), and the loss if the run ended.

        Its `bytes` are those of a step before the last line of the log.
        """
        records = self._records(run, mbits, most_secs, evaluates=False)
        final = _series(records, "validation_loss")
        steps, sent = np.diff([(0, 0), *_series(records, "bytes_sent_total")], axis=0)[-1]
        loss = final[-1][1] if final else None
        return {"clock": clock_of(run, records), "loss": loss, "bytes": round(sent / steps)}

    def _records(
        self, run: Run, mbits: Sequence[float], most_secs: float, evaluates: bool
    ) -> list[dict[str, Any]]:
        links = {worker: mbit * 1e6 for worker, mbit in enumerate(mbits)}
        latency = self.round_trip_secs / 2 if links else None
        said: collections.deque[str] = collections.deque(maxlen=40)
        is_torch = CONTESTANTS[run.contestant].is_torch
        # Where no clock runs, our workers share one process, which compiles the same program only once.
        hosts = 1 if evaluates and not is_torch else run.workers
        with (
            tempfile.TemporaryDirectory() as name,
            make_links(hosts, links=links, latency=latency) as cluster,
        ):
            folder = pathlib.Path(name)
            command, environment = (self._peer if is_torch else self._ours)(run, folder, evaluates)
            if len(cores := sorted(os.sched_getaffinity(0))) >= hosts > 1:
                environment |= {f"CORES{i}": ",".join(map(str, cores[i::hosts])) for i in range(hosts)}
                command = ["sh", "-c", _ON_OWN_CORES, "sh", *command]
            cluster.start(
                command, environment=environment, on_line=lambda n, text: said.append(f"[{n}] {text}")
            )
            while True:
                with contextlib.suppress(TimeoutError):
                    code = cluster.wait(1.0)
                    break
                if _has_enough(run, records := metrics.read(folder), most_secs):
                    return records
            records = metrics.read(folder)
        # A run of ours that diverges ends with an error, and that is a result of tuning.
        if code and not (evaluates and any(record.get("skipped") for record in records)):
            raise RuntimeError("\n".join([f"{run} failed: {cluster.failure}", *said]))
        return records

    def _ours(self, run: Run, folder: pathlib.Path, evaluates: bool) -> tuple[list[str], dict[str, str]]:
        batches = _HELD_OUT_ROWS // (run.workers * run.rows)
        outer = {"learning_rate": run.outer_rate, "momentum": run.outer_momentum, "measure": False}
        # What the peers do not report is off, since it would compile while the clock runs.
        settings: dict[str, dict[str, Any]] = {
            "run": {"folder": folder, "steps": run.steps, "seed": run.seed, "compare_every": 0},
            "model": _shape(run),
            "data": {"source": self.text, "global_batch": run.workers * run.rows, "length": LENGTH},
            "schedule": _schedule(run),
            "optimizer": {
                name: getattr(run, name) for name in ("embedding_factor", "b1", "b2", "weight_decay")
            }
            | {"name": run.optimizer, "no_decay": "[norm, embed]"},
            "outer": {"local_steps": run.local_steps, **outer} if run.local_steps else {},
            "eval": {"every": evaluates * run.evaluate_every, "batches": batches, "final_batches": batches},
            "checkpoint": {"every": 0},
            "log": {"every": run.log_every, "tensorboard": False, "telemetry": False},
        }
        flags = [f"--{part}.{name}={value}" for part, of in settings.items() for name, value in of.items()]
        train = [sys.executable, "-m", "scape_gasloc", "train", "--config", "demo"]
        environment = {"JAX_PLATFORMS": "cpu"}
        if not evaluates:
            environment["PJRT_NPROC"] = str(threads(run.workers) + (run.contestant == OVERLAP))
        form = CONTESTANTS[run.contestant].form.format(workers=run.workers)
        return [*train, *flags, *form.split()], environment

    def _peer(self, run: Run, folder: pathlib.Path, evaluates: bool) -> tuple[list[str], dict[str, str]]:
        model, rows = ModelConfig(**_shape(run)).build(), run.workers * run.rows
        train, held_out = (
            open_tokens(self.text / f"{x}.tokens", verify=False) for x in ("train", "validation")
        )
        with make_loader(
            train, global_batch=rows, length=LENGTH, seed=run.seed, num_workers=run.workers
        ) as loader:
            batches = [next(loader)["tokens"] for _ in range(run.steps)]
        np.savez(
            folder / "text.npz",
            train=batches,
            held_out=[x["tokens"] for x in eval_batches(held_out, rows, LENGTH, _HELD_OUT_ROWS // rows)],
            rates=make_schedule(ScheduleConfig(**_schedule(run)), run.steps)(np.arange(run.steps)),
        )
        np.savez(folder / "weights.npz", **dict(named_leaves(models.init_params(model, run.seed))))
        task = {"run": dataclasses.asdict(run), "model": dataclasses.asdict(model), "evaluates": evaluates}
        task |= {"form": CONTESTANTS[run.contestant].form, "compiled": self.compiled}
        (folder / "task.json").write_text(json.dumps(task))
        command = [str(self.peer_python), "-m", "scripts.bench._race.torch_worker", str(folder)]
        return command, HEAP_KEPT | {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": LINK}


def _shape(run: Run) -> dict[str, Any]:
    return english.shape_of(run.size) | {"max_length": LENGTH, "tie_embeddings": False}


def _schedule(run: Run) -> dict[str, Any]:
    """The warm-up of docs/choosing.md, and a cosine down to a tenth."""
    warmup, rate = min(0.2, 200 / run.steps), run.inner_rate
    return {"learning_rate": rate, "end_learning_rate": rate / 10, "warmup_fraction": warmup}


def _series(records: list[dict[str, Any]], name: str) -> list[tuple[int, float]]:
    return [(step, round(value, 5)) for step, value in zip(*metrics.series(records, name), strict=True)]


def clock_of(run: Run, records: list[dict[str, Any]]) -> list[tuple[int, float]]:
    """Seconds of training by step. The first line includes compilation, so its steps get the pace of the next."""
    steps, speeds = metrics.series(records, "tokens_per_sec")
    if len(steps) < 2:
        return []
    secs = np.diff([0, *steps]) * run.workers * run.rows * LENGTH / np.array([speeds[1], *speeds[1:]])
    return [*zip(steps, np.cumsum(secs).round(3).tolist(), strict=True)]


def steady_from(run: Run) -> int:
    """The first logged step after which all take equally long. What a line reports is compiled after the first one."""
    form = CONTESTANTS[run.contestant].form
    warmup = (
        _schedule(run)["warmup_fraction"]
        if "overlap" in form
        else DENSITY_WARMUP * ("density_warmup" in form)
    )
    return run.log_every * (2 + int(warmup * run.steps) // run.log_every)


def _has_enough(run: Run, records: list[dict[str, Any]], most_secs: float) -> bool:
    step, secs = (clock_of(run, records) or [(0, 0.0)])[-1]
    return secs >= most_secs and steady_from(run) < step < run.steps
