"""Continues a real model on a text that is new to it, with four workers: what each method learns, forgets and sends.

    sh scripts/bench/finetune_text.sh data/finetune
    python scripts/bench/finetune.py --text data/finetune --out runs/finetune-study --methods AdamW
    python scripts/bench/finetune.py --text data/finetune --out runs/finetune-study
    python scripts/bench/finetune.py --out runs/finetune-study

The third command runs the whole study, and the last only writes the table. Each run is `scape-gasloc train --config
finetune`, at two learning rates, or at one with `compress` and int4. A command resumes where it was stopped, and several
may fill one folder at once.
"""

import dataclasses
import functools
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from scape_gasloc import _json
from scape_gasloc.commands import _cli
from scripts.bench._lib import revisions
from scripts.bench._lib.english import key_of
from scripts.bench._lib.folder import claim
from scripts.bench._lib.study import Row, Study, finished, rank, write_table

_SCAPE, _ONEBIT = "--mesh.data 4 --optimizer.name scape", "--mesh.data 4 --optimizer.name onebit"
_GASLOC = "--mesh.worker 4 --outer.name gasloc"
_ADAMW, _WHITENED = "--mesh.data 4 --optimizer.name adamw", "--optimizer.whiten True"
DENSE, UNTUNED = "AdamW", "`compress`"
_INT4 = (
    f"{_GASLOC} --outer.learning_rate 1 --outer.momentum 0.2 --outer.payload_dtype int4 --outer.local_steps 2 "
    "--outer.topology exponential --outer.evaluate_workers False"
)
# Name -> flags, and the lower of two learning rates. The other is three times as high. UNTUNED and int4 have only one.
METHODS = {
    DENSE: (f"{_ADAMW} --optimizer.bits 0", 3e-4),
    UNTUNED: (f"{_ADAMW} --optimizer.bits 2", 3e-4),
    "onebit": (f"{_ONEBIT} --optimizer.whiten False", 1.5e-4),
    "SCAPE, density 0.1": (f"{_SCAPE} --optimizer.density 0.1", 3e-4),
    "SCAPE, density 0.01": (f"{_SCAPE} --optimizer.density 0.01", 3e-4),
    "GASLoC": (f"{_GASLOC} --outer.learning_rate 1 --outer.momentum 0.2", 1e-4),
    "GASLoC, outer momentum 0.9": (f"{_GASLOC} --outer.learning_rate 0.7 --outer.momentum 0.9", 3e-4),
    "GASLoC in `int4`": (_INT4, 6e-4),
    "whitened GASLoC in `int4`": (f"{_INT4} {_WHITENED}", 6e-4),
    "whitened onebit": (f"{_ONEBIT} {_WHITENED}", 1.5e-4),
    "whitened SCAPE, density 0.1": (f"{_SCAPE} --optimizer.density 0.1 {_WHITENED}", 3e-4),
}
_ROWS, _LENGTH, _EVALUATED = 4, 256, 8192


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of continued training."""

    out: pathlib.Path
    """Folder for the runs and their table."""
    text: pathlib.Path | None = None
    """A folder with the text to learn in new/, and another in other/. Without it nothing is trained."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to train."""
    model: str = "HuggingFaceTB/SmolLM2-135M"
    """Name or folder of the model."""
    steps: int = 100
    """Steps of 1,024 tokens in each run."""


@dataclasses.dataclass(frozen=True)
class Run:
    """A run; without a method, the model as it comes."""

    model: str
    method: str = ""
    rate: float = 0.0
    steps: int = 0

    def _methods(self) -> set[str]:
        return revisions.of_flags(METHODS[self.method][0]) if self.method in METHODS else set()


def _call(*arguments: Any) -> None:
    subprocess.run([sys.executable, "-m", "scape_gasloc", *map(str, arguments)], check=True)


def _tokens(text: pathlib.Path, name: str, model: str, work: pathlib.Path) -> pathlib.Path:
    out = work / f"{name}-{key_of(model)}"
    with claim(out.with_suffix(".lock"), wait=True):
        # Quotations are separated by lines with a percent sign; speeches have none.
        options = "--separator", "\\n%\\n", "--validation-fraction", 0.05 if name == "new" else 0.5
        _call(
            "prepare", "--source", text / name, "--tokenizer", model, *options, "--workers", 1, "--out", out
        )
    return out


def train(text: pathlib.Path, work: pathlib.Path, run: Run) -> dict[str, Any]:
    """The losses on both texts after the run, and what a worker sent."""
    new, other = (_tokens(text, name, run.model, work) for name in ("new", "other"))
    folder = work / key_of(run)
    if not run.method:
        return {"loss": _loss(run.model, other, work / "before.json")}
    if (folder / "config.json").exists():
        _call("train", "--resume", folder)
    else:
        settings = {
            "checkpoint.parameters_from": run.model,
            "data.source": new,
            "schedule.end_learning_rate": 0,
            "run.folder": folder,
            "run.steps": run.steps,
            "schedule.learning_rate": run.rate,
            "data.global_batch": _ROWS,
            "data.length": _LENGTH,
            "checkpoint.keep": 1,
            "eval.every": 0,
            "eval.final_batches": _EVALUATED // (_ROWS * _LENGTH),
        }
        flags = [word for name, value in settings.items() for word in (f"--{name}", value)]
        _call("train", "--config", "finetune", *flags, *METHODS[run.method][0].split())
    summary = _json.loads((folder / "summary.json").read_text())
    result = {
        "before": summary["validation_loss_before"],
        "loss": summary["validation_loss"],
        "other": _loss(folder, other, folder / "other.json"),
        "bytes": summary["bytes_sent_total"],
    }
    shutil.rmtree(folder)  # gigabytes of checkpoints
    return result


def _loss(model: str | pathlib.Path, tokens: pathlib.Path, out: pathlib.Path) -> float:
    one_window = "--most-tokens", 2049, "--batch-tokens", 1
    _call("evaluate", model, "--tokens", tokens / "validation.tokens", *one_window, "--out", out)
    ((scores,),) = (x["scores"].values() for x in _json.loads(out.read_text())["models"].values())
    return scores["loss"]


def table(settings: Settings) -> Iterator[Row]:
    """Each method that has all its runs, at the better rate."""
    done = finished(settings.out / "runs.jsonl", Run)
    whole = [name for name in METHODS if all(run in done for run in _runs(settings, name))]
    best = {name: min(_runs(settings, name), key=lambda run: rank(done[run])) for name in whole}
    if DENSE not in best:
        return
    dense = done[best[DENSE]]
    first = (
        "before training",
        "",
        f"{dense['before']:.3f}",
        "",
        f"{done[Run(settings.model)]['loss']:.3f}",
        "",
    )
    columns = ("method", "learning rate", "loss", "share of AdamW's gain", "loss on other text", "bytes")
    yield dict(zip(columns, first, strict=True))
    for name, run in best.items():
        x = done[run]
        gain = (x["before"] - x["loss"]) / (dense["before"] - dense["loss"])
        share = "1" if name == DENSE else f"1/{dense['bytes'] / x['bytes']:.0f}"
        cells = name, f"{run.rate:g}", f"{x['loss']:.3f}", f"{100 * gain:.0f} %", f"{x['other']:.3f}", share
        yield dict(zip(columns, cells, strict=True))


def _runs(settings: Settings, name: str) -> list[Run]:
    factors = (1,) if name == UNTUNED or "int4" in name else (1, 3)
    return [Run(settings.model, name, float(f"{x * METHODS[name][1]:.2g}"), settings.steps) for x in factors]


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the table."""
    if unknown := [name for name in settings.methods if name not in METHODS]:
        raise ValueError(f"methods must be among {', '.join(map(repr, METHODS))}, got {unknown[0]!r}.")
    journal, work = settings.out / "runs.jsonl", settings.out / "unfinished"
    if settings.text:
        work.mkdir(parents=True, exist_ok=True)
        study = Study(journal, functools.partial(train, settings.text, work))
        runs = [run for name in settings.methods for run in _runs(settings, name)]
        for run in (Run(settings.model), *runs):
            with claim(work / f"{key_of(run)}.lock", wait=not run.method) as is_ours:
                if is_ours:
                    study.result(run)
    elif not journal.exists():
        raise ValueError(f"{settings.out} has no runs yet. Give --text to train them.")
    if rows := list(table(settings)):
        write_table(settings.out, "methods", rows)
    else:
        print(f"The table needs both runs of {DENSE}.")


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
