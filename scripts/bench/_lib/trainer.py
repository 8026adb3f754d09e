"""Runs `scripts/pretrain.py` for studies that test the trainer's own configurations."""

import dataclasses
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from scape_gasloc import _json
from scripts.bench._lib import english, revisions
from scripts.bench._lib.processes import ROOT

PRETRAIN = (sys.executable, "-u", str(ROOT / "scripts" / "pretrain.py"))


@dataclasses.dataclass(frozen=True)
class Command:
    """A run by its flags, which name its methods explicitly, and the settings that a study tunes."""

    flags: str
    rate: float
    b1: float = 0.9
    seed: int = 0

    def tuned_flags(self) -> str:
        return f"{self.flags} --schedule.learning_rate {self.rate:g} --optimizer.b1 {self.b1:g}"

    def _methods(self) -> set[str]:
        return revisions.of_flags(self.flags)


def shrunk(size: float, rows: int) -> str:
    """Returns the flags that give a paper's configuration a model of `english.SHAPES` and a batch of short sequences."""
    model = english.model_of(size)
    shape = ("vocab_size", "n_layers", "width", "n_heads", "ff_width", "dtype")
    return (
        " ".join(f"--model.{name} {getattr(model, name)}" for name in shape)
        + f" --model.n_kv_heads {model.n_heads} --model.remat none"
        + f" --data.length {english.LENGTH} --data.global_batch {rows} --data.accumulate 1"
    )


def train(run: Command, arguments: Sequence[str] = ()) -> dict[str, Any]:
    """Returns the final validation loss, and the bytes that a worker has sent."""
    flags = f"{run.tuned_flags()} --run.seed {run.seed} --eval.every 0 --checkpoint.every 0 --log.tensorboard False"
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name) / "run"
        command = [*PRETRAIN, *flags.split(), *arguments, "--run.folder", str(folder)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        summary = _json.loads((folder / "summary.json").read_text())
    return {"loss": summary["validation_loss"], "bytes": summary["bytes_sent_total"]}
