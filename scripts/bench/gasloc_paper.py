"""The tables of the GASLoC paper in small, beside the published ones.

    python scripts/bench/gasloc_paper.py --out runs/gasloc_paper

A byte-level Llama takes the paper's 43 rounds of 30 steps, with its inner AdamW and a global batch that all workers share.
Each method is tuned with the first seed: inner rate, outer momentum and outer rate move in turn until neither neighbour on
their ladder is better. The command resumes where it was stopped.
"""

import dataclasses
import functools
import pathlib
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.study import Study, Table
from scripts.bench._lib.tables import Row
from scripts.bench._lib.trainer import TrainerRun, train

_TINY = (
    "--config gasloc134m --model.vocab_size 257 --model.n_layers 2 --model.width 32 --model.n_heads 1 "
    "--model.n_kv_heads 1 --model.ff_width 88 --model.tie_embeddings True --model.dtype float32 --model.remat none "
    "--data.length 16 --data.global_batch 64 --data.accumulate 1 --eval.batch_size 128 --eval.final_batches 32 "
    "--run.steps 1290 --optimizer.name adamw"
)
_ROUNDS = (
    "--outer.name {outer} --outer.topology {graph} --outer.local_steps {local_steps} "
    "--outer.learning_rate {outer_rate} --outer.momentum {momentum} "
    "--outer.evaluate_workers False"
)


@dataclasses.dataclass(frozen=True)
class Run(TrainerRun):
    outer: str = "diloco"
    graph: str = "complete"
    workers: int = 8
    local_steps: int = 30
    rate: float = 0.016
    outer_rate: float = 0.8
    momentum: float = 0.7
    seed: int = 0

    def arguments(self) -> str:
        rounds = "--outer.name none" if self.outer == "none" else _ROUNDS.format(**dataclasses.asdict(self))
        schedule = f"--schedule.learning_rate {self.rate} --schedule.end_learning_rate {self.rate / 10:g}"
        return (
            f"{_TINY} {schedule} {rounds} --mesh.worker {self.workers} --mesh.data 1 --run.seed {self.seed}"
        )


RATE: Row = {"rate": (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128)}
MOMENTUM: Row = {"momentum": (0.0, 0.2, 0.4, 0.6, 0.7, 0.8, 0.9)}
ALL = RATE | MOMENTUM | {"outer_rate": (0.4, 0.6, 0.8, 1.0, 1.2)}
_PLAIN: Row = {"outer_rate": 1.0, "momentum": 0.0}
_TWO_PEERS: Row = {"outer": "gasloc", "graph": "random_ring"}
_ONE_PEER: Row = {"outer": "gasloc", "graph": "random_pairs"}
_DADAM: Row = {"outer": "local_dadam", **_PLAIN}
# Where each method's tuning starts, and its published losses at 134 M by the workers (arXiv 2606.11081, Table 1).
WORKERS, ADAMW_LOSS, DILOCO = (8, 16, 32), 3.18, "DiLoCo"
IN_ROUNDS: dict[str, tuple[Row, tuple[float, ...]]] = {
    DILOCO: ({}, (3.30, 3.40, 3.53)),
    "GASLoC, 2 peers": (_TWO_PEERS, (3.32, 3.45, 3.62)),
    "GASLoC, 1 peer": (_ONE_PEER, (3.34, 3.49, 3.66)),
    "GASLoC, fixed ring": ({"outer": "gasloc", "graph": "ring"}, (3.32, 3.45, 3.81)),
    "Local-DAdam, 1 peer": (_ONE_PEER | _DADAM, (3.51, 3.66, 3.88)),
}
EVERY_STEP: dict[str, tuple[Run, Row, float]] = {
    "GASLoC, 2 peers": (Run(local_steps=1, momentum=0.2, **_TWO_PEERS), ALL, 3.19),
    "DAdam, 2 peers": (Run(local_steps=1, **_TWO_PEERS | _DADAM), RATE, 3.25),
}


def _best_in_rounds(study: Study[Run], name: str, workers: int = WORKERS[0]) -> Run:
    """More workers start from the settings of half as many, and keep the outer rate."""
    if workers > WORKERS[0]:
        start = replace(_best_in_rounds(study, name, workers // 2), workers=workers)
        return study.tune(start, RATE if start.outer == "local_dadam" else RATE | MOMENTUM)
    return study.tune(replace(study.tune(Run(), ALL), **IN_ROUNDS[name][0]), ALL)


def _row(study: Study[Run], name: str, run: Run, published: float) -> Row:
    loss = np.mean([study.loss(replace(run, seed=seed)) for seed in study.seeds])
    rates = f"{run.rate:g}; {run.outer_rate:g}, {run.momentum:g}"
    return {"method": name, "rates": rates, "loss": f"{loss:.3f}", "paper: loss": f"{published:.2f}"}


def rounds(study: Study[Run]) -> Iterator[Row]:
    """Table 1b. An all-reduce in every step equals one worker with the whole batch."""
    adamw = study.tune(Run("none", workers=1, **_PLAIN), RATE)
    for column, workers in enumerate(WORKERS):
        yield {"workers": workers} | _row(study, "AdamW", adamw, ADAMW_LOSS)
        for name, (_, published) in IN_ROUNDS.items():
            yield {"workers": workers} | _row(
                study, name, _best_in_rounds(study, name, workers), published[column]
            )


def every_step(study: Study[Run]) -> Iterator[Row]:
    """Table 1a, for 8 workers."""
    for name, (start, ladders, published) in EVERY_STEP.items():
        yield _row(study, name, study.tune(start, ladders), published)


TABLES: dict[str, Table] = {table.__name__: table for table in (rounds, every_step)}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The papers' tables in small."""

    out: pathlib.Path
    """Folder for the runs and their tables."""
    tables: tuple[str, ...] = tuple(TABLES)
    """The tables whose runs to train."""


def main(settings: Settings) -> None:
    require_among("tables", settings.tables, TABLES)
    study = Study(settings.out / "runs.jsonl", functools.partial(train, settings.out, "stdlib"))
    study.fill([TABLES[name] for name in settings.tables])
    study.write(TABLES)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
