"""Continues a real model on a text that is new to it, with four workers: what each method learns, forgets and sends.

    sh scripts/bench/finetune_text.sh data/finetune
    python scripts/bench/finetune.py --text data/finetune --out runs/finetune-study

Each run is `scape-gasloc train --config finetune`. A command resumes where it was stopped, and several may fill one folder
at once.
"""

import contextlib
import dataclasses
import functools
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterator
from typing import Any

from scape_gasloc import _json
from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.study import Missing, Study, key_of, lock
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import TrainerRun, run_trainer

MODEL, DENSE = "HuggingFaceTB/SmolLM2-135M", "AdamW"
_COMMON = (
    "--config finetune --run.steps 100 --data.global_batch 4 --data.length 256 --schedule.end_learning_rate 0 "
    "--eval.final_batches 8"
)
_ADAMW, _ONEBIT = "--mesh.data 4 --optimizer.name adamw", "--mesh.data 4 --optimizer.name onebit"
_SCAPE, _WHITENED = "--mesh.data 4 --optimizer.name scape --optimizer.rule paper", "--optimizer.whiten True"
_GASLOC = "--mesh.worker 4 --outer.name gasloc"
_INT4 = (
    f"{_GASLOC} --outer.learning_rate 1 --outer.momentum 0.2 --outer.payload_dtype int4 --outer.local_steps 2 "
    "--outer.topology exponential --outer.evaluate_workers False"
)
# Name -> flags, and the learning rates of which the better one counts.
METHODS = {
    DENSE: (f"{_ADAMW} --optimizer.bits 0", (3e-4, 9e-4)),
    "`compress`": (f"{_ADAMW} --optimizer.bits 2", (3e-4,)),
    "onebit": (f"{_ONEBIT} --optimizer.whiten False", (1.5e-4, 4.5e-4)),
    "SCAPE, density 0.1": (f"{_SCAPE} --optimizer.density 0.1", (3e-4, 9e-4)),
    "SCAPE, density 0.01": (f"{_SCAPE} --optimizer.density 0.01", (3e-4, 9e-4)),
    "GASLoC": (f"{_GASLOC} --outer.learning_rate 1 --outer.momentum 0.2", (1e-4, 3e-4)),
    "GASLoC, outer momentum 0.9": (f"{_GASLOC} --outer.learning_rate 0.7 --outer.momentum 0.9", (3e-4, 9e-4)),
    "GASLoC in `int4`": (_INT4, (6e-4,)),
    "whitened GASLoC in `int4`": (f"{_INT4} {_WHITENED}", (6e-4,)),
    "whitened onebit": (f"{_ONEBIT} {_WHITENED}", (1.5e-4, 4.5e-4)),
    "whitened SCAPE, density 0.1": (f"{_SCAPE} --optimizer.density 0.1 {_WHITENED}", (3e-4, 9e-4)),
}


@dataclasses.dataclass(frozen=True)
class Run(TrainerRun):
    """A run, or without a method the model as it comes."""

    method: str = ""
    rate: float = 0.0

    def arguments(self) -> str:
        flags = METHODS[self.method][0] if self.method else ""
        return f"{_COMMON} --checkpoint.parameters_from {MODEL} --schedule.learning_rate {self.rate} {flags}"


def _call(*arguments: Any) -> None:
    subprocess.run([sys.executable, "-m", "scape_gasloc", *map(str, arguments)], check=True)


def train(text: pathlib.Path, work: pathlib.Path, run: Run) -> Row:
    """Returns the losses on both texts after the run, and what a worker sent."""
    with lock(work / "tokens.lock"):
        for name, held_out in {"new": 0.05, "other": 0.5}.items():
            # Quotations are separated by lines with a percent sign; speeches have none.
            options = "--separator", "\\n%\\n", "--validation-fraction", held_out, "--workers", 1
            _call("prepare", "--source", text / name, "--tokenizer", MODEL, *options, "--out", work / name)
    if not run.method:
        return {"other": _loss(MODEL, work / "other", work / "before.json")}
    folder = work / key_of(run)
    result: Row = {"loss": float("nan")}
    if summary := run_trainer(run, folder, "--data.source", str(work / "new")):
        result = {"before": summary["validation_loss_before"], "loss": summary["validation_loss"]}
        result |= {
            "other": _loss(folder, work / "other", folder / "other.json"),
            "bytes": summary["bytes_sent_total"],
        }
    shutil.rmtree(folder)  # gigabytes of checkpoints
    return result


def _loss(model: str | pathlib.Path, tokens: pathlib.Path, out: pathlib.Path) -> float:
    one_window = "--most-tokens", 2049, "--batch-tokens", 1
    _call("evaluate", model, "--tokens", tokens / "validation.tokens", *one_window, "--out", out)
    ((scores,),) = (x["scores"].values() for x in _json.loads(out.read_text())["models"].values())
    return scores["loss"]


def table(study: Study[Run], names: Collection[str] = METHODS) -> Iterator[Row]:
    """Yields each method that has all its runs, at the better rate."""

    def best_run(name: str) -> Run:
        return min((Run(name, rate) for rate in METHODS[name][1]), key=study.loss)

    dense, untrained = study.result(best_run(DENSE)), study.result(Run())

    def row(name: str, loss: float, other: float, rate: str = "", gain: str = "", sent: str = "") -> Row:
        learned = {"loss": f"{loss:.3f}", "share of AdamW's gain": gain, "loss on other text": f"{other:.3f}"}
        return {"method": name, "learning rate": rate, **learned, "bytes": sent}

    yield row("before training", dense["before"], untrained["other"])
    for name in names:
        with contextlib.suppress(Missing):
            result = study.result(run := best_run(name))
            gain = (result["before"] - result["loss"]) / (dense["before"] - dense["loss"])
            share = byte_share(result["bytes"], dense["bytes"])
            yield row(name, result["loss"], result["other"], f"{run.rate:g}", f"{100 * gain:.0f} %", share)


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of continued training."""

    out: pathlib.Path
    """Folder for the runs and their table."""
    text: pathlib.Path | None = None
    """A folder with the text to learn in new/, and another in other/. Without it only the table is written."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to train, beside AdamW."""


def main(settings: Settings) -> None:
    require_among("methods", settings.methods, METHODS)
    on_text = functools.partial(train, settings.text, settings.out / "unfinished") if settings.text else None
    study = Study(settings.out / "runs.jsonl", on_text)
    study.fill([functools.partial(table, names=settings.methods)])
    study.write({"methods": table})


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
