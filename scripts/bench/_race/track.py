"""Carries out a run of the race: by our trainer, or by torch_worker.py with the same settings, weights and batches."""

import collections
import contextlib
import dataclasses
import json
import math
import os
import pathlib
import sys
import tempfile
from typing import Any

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.commands import pretrain
from scape_gasloc.config import Config
from scape_gasloc.data._loader import eval_batches, make_loader
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.report import metrics
from scape_gasloc.train.schedules import make_schedule
from scripts.bench._lib.common import make_links
from scripts.bench._lib.english import LENGTH
from scripts.bench._lib.interface import LINK
from scripts.bench._lib.processes import HEAP_KEPT, ROOT
from scripts.bench._lib.tables import Row
from scripts.bench._race.contestants import CONTESTANTS, ROWS, WORKERS, Run

ROUND_TRIP_SECS = 0.02
_EVALUATIONS, _HELD_OUT_BATCHES = 10, 32
_TIMED_LINES, _TIMED_SECS = 3, 15  # A timing goes on until it has both.
# What the rivals do not do is off, since it would take time while the clock runs.
_QUIET = "--run.compare_every 0 --checkpoint.every 0 --log.tensorboard False --log.telemetry False"
_Records = list[dict[str, Any]]


@dataclasses.dataclass(frozen=True)
class Track:
    """Where runs take place.

    Attributes:
      text: a folder that `prepare` made.
      peer_python: of an environment with torch and torchft.
      compiled: whether the rivals use torch.compile.
    """

    text: pathlib.Path
    peer_python: pathlib.Path | None
    compiled: bool = True

    def train(self, run: Run) -> Row:
        """Returns the final validation loss, the bytes that a worker has sent, and their curve as (bytes, loss)."""
        every = _round_of(run) * math.ceil(run.steps / _EVALUATIONS / _round_of(run))
        records = self._records(run, f"--log.every {every} --eval.every {every}")
        sent = dict(zip(*metrics.series(records, "bytes_sent_total"), strict=True))
        losses = dict(zip(*metrics.series(records, "validation_loss"), strict=True))
        if run.steps not in losses:
            return {"loss": math.nan}
        curve = [(sent[step], round(loss, 5)) for step, loss in losses.items()]
        return {"loss": losses[run.steps], "bytes": sent[run.steps], "curve": curve}

    def time(self, run: Run) -> Row:
        """Returns the seconds and the bytes of a step over the run's links, after compilation and any density warm-up."""
        flags = f"--log.every {max(2, _round_of(run))} --eval.every 0"
        if "scape" in run.methods():
            flags += f" --optimizer.density_warmup_fraction {1 / run.steps}"
        records = self._records(run, flags)
        steps, sent = metrics.series(records, "bytes_sent_total")
        step_secs = [secs / taken for taken, secs in steady_lines(records)]
        return {"step_secs": np.median(step_secs), "bytes": (sent[-1] - sent[-2]) / (steps[-1] - steps[-2])}

    def _records(self, run: Run, more_flags: str) -> _Records:
        """Returns the lines of the run's log. A run that is timed ends early."""
        in_torch = CONTESTANTS[run.contestant].in_torch
        # Where no clock runs, our workers share one process, which compiles their program only once.
        hosts = WORKERS if run.mbit or in_torch else 1
        links = dict.fromkeys(range(hosts), 1e6 * run.mbit) if run.mbit else {}
        said: collections.deque[str] = collections.deque(maxlen=40)
        with (
            tempfile.TemporaryDirectory() as name,
            make_links(hosts, links=links, latency=ROUND_TRIP_SECS / 2 if links else None) as cluster,
        ):
            folder = pathlib.Path(name)
            batches = f"--eval.batches {_HELD_OUT_BATCHES} --eval.final_batches {_HELD_OUT_BATCHES}"
            flags = f"{run.flags()} {_QUIET} {batches} {more_flags}".split()
            flags += ["--data.source", str(self.text), "--run.folder", name]
            if in_torch:
                self._write_task(folder, pretrain.parse(flags)[0], in_torch)
                command = [str(self.peer_python), "-m", "scripts.bench._race.torch_worker", name]
                environment = HEAP_KEPT | {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": LINK}
            else:
                command = [sys.executable, "-m", "scape_gasloc", "train", *flags]
                environment = {"JAX_PLATFORMS": "cpu"} | ({"PJRT_NPROC": str(_threads())} if links else {})
            cluster.start(command, environment=environment, on_line=lambda n, x: said.append(f"[{n}] {x}"))
            code = None
            while code is None and not (links and _is_timed(metrics.read(folder))):
                with contextlib.suppress(TimeoutError):
                    code = cluster.wait(1.0)
            records = metrics.read(folder)
        # A run of ours that diverges ends with an error, and that is a result of tuning.
        if code and not any(record.get("skipped") for record in records):
            raise RuntimeError("\n".join([f"{run} failed: {cluster.failure}", *said]))
        return records

    def _write_task(self, folder: pathlib.Path, config: Config, exchange: str) -> None:
        """Stores the batches, weights and settings with which our trainer would run `config`."""
        model, rows, (steps, seed) = config.model.build(), WORKERS * ROWS, (config.run.steps, config.run.seed)
        train = open_tokens(self.text / "train.tokens", verify=False)
        held_out = open_tokens(self.text / "validation.tokens", verify=False)
        with make_loader(train, global_batch=rows, length=LENGTH, seed=seed, num_workers=WORKERS) as loader:
            batches = [next(loader)["tokens"] for _ in range(steps)]
        np.savez(
            folder / "text.npz",
            train=batches,
            held_out=[x["tokens"] for x in eval_batches(held_out, rows, LENGTH, _HELD_OUT_BATCHES)],
            rates=make_schedule(config.schedule, steps)(np.arange(steps)),
        )
        np.savez(folder / "weights.npz", **dict(named_leaves(models.init_params(model, seed))))
        task = dataclasses.asdict(config) | {"model": dataclasses.asdict(model) | {"max_length": LENGTH}}
        task |= {"exchange": exchange, "compiled": self.compiled, "threads": _threads()}
        (folder / "task.json").write_text(json.dumps(task))


def _round_of(run: Run) -> int:
    outer = pretrain.parse(run.flags().split())[0].outer
    return 1 if outer.name == "none" else outer.steps_per_round


def _threads() -> int:
    """Returns a worker's share of the cores. By default both frameworks would take all of them in every process."""
    return max(1, len(os.sched_getaffinity(0)) // WORKERS)


def steady_lines(records: _Records) -> list[tuple[int, float]]:
    """Returns the steps and the seconds of each line of a log but the first two, which include compilation."""
    steps, speeds = metrics.series(records, "tokens_per_sec")
    lines = zip(np.diff([0, *steps]), speeds, strict=True)
    return [(taken, taken * WORKERS * ROWS * LENGTH / speed) for taken, speed in lines][2:]


def _is_timed(records: _Records) -> bool:
    lines = steady_lines(records)
    return len(lines) >= _TIMED_LINES and sum(secs for _, secs in lines) >= _TIMED_SECS
