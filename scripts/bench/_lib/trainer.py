"""The harness of all loss studies: a run is a string of the trainer's flags."""

import abc
import dataclasses
import functools
import math
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from scape_gasloc import _json
from scape_gasloc.report import SUMMARY_FILE, metrics
from scripts.bench._lib import revisions
from scripts.bench._lib.english import bind_to_text
from scripts.bench._lib.study import Study, key_of
from scripts.bench._lib.tables import Row

_TRAINER = (sys.executable, "-m", "scripts.bench._lib.extended_trainer")
_DEFAULTS = "--eval.every 0 --checkpoint.keep 1 --log.tensorboard False"  # a run's own flags override these


class TrainerRun(abc.ABC):
    """A point of a study. Its flags name its methods explicitly, since the trainer's defaults may change."""

    @abc.abstractmethod
    def arguments(self) -> str:
        """Returns the flags of `scape-gasloc train`, and those of extended_trainer.py."""

    def methods(self) -> set[str]:
        return revisions.of_flags(self.arguments())


@dataclasses.dataclass(frozen=True)
class Command(TrainerRun):
    """A run by its fixed flags, and the settings that a study varies."""

    flags: str
    rate: float
    b1: float = 0.9
    seed: int = 0

    def arguments(self) -> str:
        varied = f"--schedule.learning_rate {self.rate:g} --optimizer.b1 {self.b1:g} --run.seed {self.seed}"
        return f"{self.flags} {varied}"


def open_study(
    journal: pathlib.Path, text: pathlib.Path | None, seeds: Sequence[int] = (0, 1, 2)
) -> Study[Any]:
    """Returns a study that trains on a prepared text, or that only reads its journal if there is none."""
    if text is None:
        return Study(journal, None, seeds)
    bind_to_text(journal.parent, text)
    return Study(journal, functools.partial(train, journal.parent, str(text)), seeds)


def train(out: pathlib.Path, source: str, run: TrainerRun) -> Row:
    """Returns the final validation loss, its earlier values as (step, loss), and the bytes that a worker has sent."""
    folder = out / "unfinished" / key_of(run)
    summary = run_trainer(run, folder, "--data.source", source)
    curve = list(zip(*metrics.series(metrics.read(folder), "validation_loss"), strict=True))[:-1]
    shutil.rmtree(folder)
    if summary is None:
        return {"loss": math.nan}
    sent = {"bytes": summary["bytes_sent_total"], "last_step_bytes": summary["bytes_per_step"]}
    return {"loss": summary["validation_loss"], **sent} | ({"curve": curve} if curve else {})


def run_trainer(run: TrainerRun, folder: pathlib.Path, *more: str) -> Row | None:
    """Starts or resumes a run in `folder`. Returns its summary, or None if it diverged, which is a result of tuning."""
    command = [*_TRAINER, *_DEFAULTS.split(), *run.arguments().split(), *more, "--run.folder", str(folder)]
    code = subprocess.run(command, stdout=subprocess.DEVNULL).returncode
    if (folder / SUMMARY_FILE).exists():
        return _json.loads((folder / SUMMARY_FILE).read_text())
    if code == 1 and any(record.get("skipped") for record in metrics.read(folder)):
        return None
    raise ChildProcessError(f"the trainer ended with exit code {code} in {folder}, for the reason above.")
