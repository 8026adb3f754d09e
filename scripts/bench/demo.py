"""Tunes `make demo`, repeats it with three seeds, and measures GASLoC's gap in shorter and longer runs.

    python scripts/bench/demo.py --out runs/demo-study

The dense run's learning rate moves until neither neighbouring value is better, and all methods take its settings. GASLoC's
outer step is tuned in the same way. Tuning has a seed of its own, so it favours no method in the tables. The command takes
about half an hour on one core, and resumes where it was stopped.
"""

import dataclasses
import functools
import json
import pathlib
import statistics
import sysconfig
from collections.abc import Iterator

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import save
from scripts.bench._lib.study import Study, climb
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import Command, train

_MODEL = "--config demo --model.n_layers 2 --model.width 64 --model.ff_width 192 --data.length 64"
_STEPS, _LENGTHS = 4000, (250, 1000, 4000, 16000)
_SCAPE = "--optimizer.rule compensated --optimizer.density 0.1"
_GASLOC = (
    "--mesh.worker 4 --mesh.data 1 --outer.name gasloc --outer.topology exponential --outer.local_steps 4 "
    "--outer.payload_dtype int4 --outer.evaluate_workers False --outer.learning_rate {} --outer.momentum {}"
)
_RATES = (0.001, 0.002, 0.004, 0.008, 0.016)
_RECOMMENDED = (0.8, 0.3)  # the outer learning rate and momentum of docs/gossip.md
_OUTER_STEPS = ((1.0, 0.0), _RECOMMENDED, (0.7, 0.5), (0.6, 0.7), (0.55, 0.9))
_TUNING_SEED = 3


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of the demo."""

    out: pathlib.Path
    """Folder for runs.jsonl and tables.json."""


def _run(rate: float, optimizer: str, workers: str = "--mesh.data 4", steps: int = _STEPS) -> Command:
    flags = f"{_MODEL} --run.steps {steps} {workers} --optimizer.name {optimizer}"
    return Command(flags, rate, seed=_TUNING_SEED)


def _best_rate(study: Study[Command], optimizer: str) -> float:
    return study.tune(_run(0.004, optimizer), {"rate": _RATES}).rate


def tuned_runs(study: Study[Command]) -> dict[str, Command]:
    """Returns each method's run, by the name of its folder in the demo. All use AdamS, which SCAPE sparsifies."""
    rate = _best_rate(study, "adams")
    gasloc = [_run(rate, "adams", _GASLOC.format(*step)) for step in _OUTER_STEPS]
    return {
        "dense": _run(rate, "adams"),
        "compress": _run(rate, "adams --optimizer.bits 2"),
        "scape": _run(rate, f"scape {_SCAPE}"),
        "gasloc": climb(gasloc[1], gasloc, study.loss),
    }


def _table(study: Study[Command]) -> Iterator[Row]:
    best = tuned_runs(study)
    for name, run in best.items():
        runs = [dataclasses.replace(run, seed=seed) for seed in study.seeds]
        sent = statistics.fmean(study.result(x)["bytes"] for x in runs)
        row = {"run": name, "times fewer bytes": f"{study.result(best['dense'])['bytes'] / sent:.1f}"}
        dense = None if name == "dense" else best["dense"]
        yield row | {f"seed {seed}": study.cell(run, dense, [seed]) for seed in study.seeds}


def _gasloc_lengths(study: Study[Command]) -> Iterator[Row]:
    """Yields the gap of the recommended setting around AdamW, with one seed."""
    rate = _best_rate(study, "adamw")
    for steps in _LENGTHS:
        runs = _run(rate, "adamw", steps=steps), _run(rate, "adamw", _GASLOC.format(*_RECOMMENDED), steps)
        dense, gasloc = (study.result(dataclasses.replace(run, seed=0)) for run in runs)
        yield {
            "steps": f"{steps:,}",
            "dense AdamW's loss": f"{dense['loss']:.3f}",
            "GASLoC's gap": f"{gasloc['loss'] - dense['loss']:+.3f}",
            "GASLoC's bytes": byte_share(gasloc["bytes"], dense["bytes"]),
        }


TABLES = {"demo": _table, "gasloc_lengths": _gasloc_lengths}


def _train_on_stdlib(out: pathlib.Path, run: Command) -> Row:
    """Trains on this Python's standard library, unless the folder's other runs have read that of another."""
    noted, text = out / "text.json", {"python": sysconfig.get_python_version()}
    if not noted.exists():
        save(noted, text)
    elif (before := json.loads(noted.read_text())) != text:
        raise ValueError(
            f"{out} has runs on the standard library of Python {before['python']}, and their losses do not compare with "
            f"those on {text['python']}. Use another --out."
        )
    return train(out, "stdlib", run)


def main(settings: Settings) -> None:
    study = Study(settings.out / "runs.jsonl", functools.partial(_train_on_stdlib, settings.out))
    study.fill(list(TABLES.values()))
    study.write(TABLES)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
