"""Tunes the methods of `make demo` with equal effort, and measures how much their losses vary by chance.

    python scripts/bench/demo.py --out runs/demo-study

Each method's learning rate and then its b1 move until neither neighbouring value is better. `compress` takes the settings of
the dense run. Tuning has a seed of its own, so it favours no method in the three seeds of the table. The command takes about
an hour on one core, and resumes where it was stopped.
"""

import dataclasses
import pathlib
from collections.abc import Iterator

from scape_gasloc.commands import _cli
from scripts.bench._lib import trainer
from scripts.bench._lib.study import Row, Study, write_table
from scripts.bench._lib.trainer import Command

_COMMON = "--run.steps 300 --schedule.warmup_fraction 0.2"
_FLAGS = {
    "dense": "--config demo --mesh.data 4 --optimizer.name adamw",
    "scape": "--config scape-demo --mesh.data 4 --optimizer.name scape --optimizer.whiten True",
    "gasloc": "--config gasloc-demo --mesh.worker 4 --optimizer.whiten True --outer.name gasloc "
    "--outer.payload_dtype int4 --outer.local_steps 2 --outer.evaluate_workers False",
}
_LADDERS = {"rate": (0.00075, 0.0015, 0.003, 0.006, 0.012, 0.024), "b1": (0.0, 0.5, 0.8, 0.9, 0.95)}
_TUNING_SEED = 3


@dataclasses.dataclass(frozen=True)
class _Settings:
    """The study of the demo."""

    out: pathlib.Path
    """Folder for runs.jsonl and tables.json."""


def _tuned(study: Study[Command]) -> dict[str, Command]:
    """Returns each method's best run, by the name of its folder in the demo."""
    best = {
        name: study.tuned(Command(f"{flags} {_COMMON}", 0.003, 0.8, _TUNING_SEED), _LADDERS)
        for name, flags in _FLAGS.items()
    }
    dense = best["dense"]
    return {
        "dense": dense,
        "compress": dataclasses.replace(dense, flags=f"{dense.flags} --optimizer.bits 2"),
    } | best


def _table(study: Study[Command]) -> Iterator[Row]:
    best = _tuned(study)
    dense = study.over_seeds(best["dense"])
    for name, run in best.items():
        cells = (
            [f"{x:.3f}" for x in dense]
            if name == "dense"
            else [f"{x:+.3f}" for x in study.over_seeds(run) - dense]
        )
        row = {"run": name, "learning rate": f"{run.rate:g}", "b1": f"{run.b1:g}"}
        yield row | {f"seed {seed}": cell for seed, cell in zip(study.seeds, cells, strict=True)}


def _main(settings: _Settings) -> None:
    write_table(settings.out, "demo", list(_table(Study(settings.out / "runs.jsonl", trainer.train))))


if __name__ == "__main__":
    _cli.run(_main, _Settings, __doc__)
