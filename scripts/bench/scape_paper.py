"""Tests the SCAPE paper's claim in small, that its rule ends where dense AdamS ends.

    JAX_PLATFORMS=cpu python scripts/bench/scape_paper.py --out docs/results/scape_paper
    python scripts/bench/scape_paper.py --text data/ladder --out runs/scape_paper

In the first command, eight workers train a Llama of 4,400 parameters on a text that they read seventy times, as the paper's
runs do. The text has 7 tokens for each parameter and the paper's 12, so the model's size limits the loss. A run counts with
the lowest of its ten validation losses. Every run is a line of runs.jsonl and is not repeated; tables.json has the table.

The second command trains `llama500m` for the paper's 100,000 steps, shrunk to 0.3 M parameters and 1,536 tokens per step.
Each run takes about three hours on one core. The command resumes where it was stopped, and several may fill one folder.
`--variants compensated` trains our rule instead, and `--tables` compares it with rivals in runs of 8,000 steps.
"""

import dataclasses
import functools
import itertools
import pathlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal

import jax
import numpy as np
import optax

import scape_jax
from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.config import Config, RunConfig
from scape_gasloc.train.optimizers import make_optimizer
from scripts.bench._lib import loop
from scripts.bench._lib.folder import bind_to_text, fill
from scripts.bench._lib.small_task import folded, text, validation_loss
from scripts.bench._lib.study import Row, Study, write_table
from scripts.bench._papers import long_report, long_run, rule_runs
from scripts.bench.convergence import METHODS
from scripts.bench.gossip import Task

WORKERS, BATCH, LENGTH = 8, 16, 16
TEXT_BATCHES = 128  # 32 KB
MODEL = replace(Task(length=LENGTH, width=32, n_layers=1).model(), width=16, ff_width=48, vocab_size=64)
BLOCK = 256  # leaves smaller than a row would be sent whole
RATE = {"rate": (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064)}


@dataclasses.dataclass(frozen=True)
class Run:
    """A method of scripts/bench/convergence.py, whose density falls over the fraction `warmup` of the run."""

    method: str = "adams"
    epochs: int = 70
    warmup: float = 0.1
    rate: float = 0.004
    seed: int = 0

    def _methods(self) -> set[str]:
        return {METHODS[self.method].name}


def train(run: Run) -> dict[str, Any]:
    """Returns the validation loss after each tenth of the run, and the lowest."""
    step = _compiled(run.method, run.epochs * TEXT_BATCHES, run.warmup)
    params = models.init_params(MODEL, run.seed)
    state = step.init(params)
    state.hyperparams["peak"] *= run.rate
    sequences = folded(text(TEXT_BATCHES, BATCH, LENGTH, run.seed), MODEL).reshape(-1, LENGTH + 1)
    rng = np.random.default_rng(run.seed)
    curve: list[float] = []
    batches = np.stack([rng.permutation(sequences) for _ in range(run.epochs)]).reshape(-1, BATCH, LENGTH + 1)
    after = lambda _, state: curve.append(round(validation_loss(MODEL, state[0]), 5))  # noqa: E731
    loop.train(loop.in_steps(step), (params, state), np.array_split(batches, 10), after=after)
    return {"loss": min(curve), "curve": curve}


@functools.cache
def _compiled(method: str, steps: int, warmup: float) -> Any:
    """The step, with the peak rate in its state so that tuning compiles nothing again."""
    optimizer = replace(METHODS[method], block_size=BLOCK, density_warmup_fraction=warmup)
    config = Config(run=RunConfig(steps=steps), optimizer=optimizer)
    schedule = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 50, steps, 0.1)
    tx = optax.inject_hyperparams(lambda peak: make_optimizer(config, lambda t: peak * schedule(t), "data"))(
        1.0
    )
    scape_jax.keep_heap()
    workers = scape_jax.shared_mesh({"data": WORKERS}, jax.devices()[:1], together=True)
    return scape_jax.make_train_step(models.loss_fn(MODEL), tx, workers)


def repeated_text(study: Study[Run], base: Run) -> Iterator[Row]:
    """Each method at its best rate, and a longer warm-up of the density at the same rate."""
    dense = study.tuned(replace(base, rate=0.002), RATE)
    tenth = study.tuned(replace(base, method="scape_d0.1", rate=0.002), RATE)
    for name, run in {
        "dense AdamS": dense,
        "SCAPE, d = 0.1": tenth,
        "the same, density falls over 30 %": replace(tenth, warmup=0.3),
        "SCAPE, d = 0.01": study.tuned(replace(base, method="scape_d0.01"), RATE),
    }.items():
        curve = study.over_seeds(run, "curve").mean(axis=0)
        yield {
            "method": name,
            "learning rate": f"{run.rate:g}",
            **{
                f"after {base.epochs * tenths // 10} epochs": f"{curve[tenths - 1]:.3f}"
                for tenths in (1, 3, 5, 8)
            },
            "lowest": f"{study.over_seeds(run).mean():.3f}",
            "to dense": study.gap(run, dense),
        }


TABLES = {"repeated_text": repeated_text}


@dataclasses.dataclass(frozen=True)
class Settings:
    """SCAPE's claim in small."""

    out: pathlib.Path
    """Folder for runs.jsonl and tables.json."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds of parameters and text; the first one tunes."""
    text: pathlib.Path | None = None
    """A prepared text with 1,024 token ids. With it, the trainer's long runs replace the tiny ones."""
    densities: tuple[float, ...] = (1.0, 0.1, 0.01)
    """Densities of the long runs to train, where 1 is dense AdamS."""
    variants: tuple[Literal["published", "unclipped", "compensated"], ...] = ("published",)
    """SCAPE in the long runs: as published, the same without clipping, or with our rule."""
    tables: tuple[Literal["methods", "options", "settings", "lengths", "rules"], ...] = ()
    """Tables of our rule in shorter runs, which replace the long ones. They need --text."""


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the table."""
    if settings.text is None:
        if settings.tables:
            raise ValueError("--tables needs --text, a prepared text with 1,024 token ids.")
        Study(settings.out / "runs.jsonl", train, settings.seeds).write(TABLES, tuple(TABLES), Run())
        return
    bind_to_text(settings.out, settings.text)
    if settings.tables:
        shorter = functools.partial(rule_runs.train, settings.text)
        for name in settings.tables:
            rows = rule_runs.TABLES[name](Study(settings.out / "rule.jsonl", shorter, settings.seeds))
            write_table(settings.out, f"rule_{name}", list(rows))
        return
    work = settings.out / "unfinished"
    study = Study(settings.out / "long.jsonl", functools.partial(long_run.train, settings.text, work))
    pairs = itertools.product(settings.variants, settings.densities)
    fill(study, (long_run.LongRun(x, variant=name if x < 1 else "published") for name, x in pairs), work)
    long_report.write(study.journal)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
