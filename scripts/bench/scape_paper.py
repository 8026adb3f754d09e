"""Tests the SCAPE paper's claim in small, that its rule ends where dense AdamS ends.

    python scripts/bench/scape_paper.py --text data/ladder --out runs/scape_paper
    python scripts/bench/scape_paper.py --text data/ladder --out runs/scape_paper --tables rules changes

The first command trains `llama500m` for the paper's 100,000 steps, shrunk to 0.3 M parameters and 1,536 tokens per step.
`--variants compensated` trains our rule instead, and `--tables` compares both rules in runs of up to 8,000 steps. A command
resumes where it was stopped, and several may fill one folder at once.
"""

import contextlib
import dataclasses
import functools
import itertools
import pathlib
from collections.abc import Iterator, Sequence
from typing import Literal

import numpy as np
from matplotlib.figure import Figure

from scape_gasloc.commands import _cli
from scripts.bench._lib import rule_runs
from scripts.bench._lib.common import require_among
from scripts.bench._lib.english import shrink_flags
from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import TrainerRun, open_study

# Name -> its title, and what differs from the paper's recipe. In its authors' logs, no gradient is clipped.
VARIANTS = {
    "published": ("SCAPE", "--optimizer.rule paper"),
    "unclipped": ("SCAPE without clipping", "--optimizer.rule paper --optimizer.clip_norm 0"),
    "compensated": ("SCAPE, compensated", "--optimizer.rule compensated"),
}
DENSITIES = (0.1, 0.01, 1 / 128)


@dataclasses.dataclass(frozen=True)
class LongRun(TrainerRun):
    """SCAPE at a density, or dense AdamS at density 1, with the optimizer and schedule of `llama500m`."""

    density: float = 1.0
    variant: str = "published"

    def arguments(self) -> str:
        scape = f"--optimizer.name scape --optimizer.density {self.density} {VARIANTS[self.variant][1]}"
        method = "--optimizer.name adams" if self.density == 1 else scape
        rate = "--schedule.learning_rate 3e-4"  # which the trainer would scale to the width
        return f"--config llama500m {shrink_flags(0.3, 24)} {rate} --eval.every 1000 --log.every 100 {method}"


def _sparse_runs(
    study: Study[LongRun], variants: Sequence[str], densities: Sequence[float]
) -> dict[str, Row]:
    runs = {}
    for variant, density in itertools.product(variants, densities):
        with contextlib.suppress(Missing):
            label = "1/128" if density == 1 / 128 else f"{density:g}"
            runs[f"{VARIANTS[variant][0]}, d = {label}"] = study.result(LongRun(density, variant))
    return runs


def long_runs(
    study: Study[LongRun], variants: Sequence[str] = tuple(VARIANTS), densities: Sequence[float] = DENSITIES
) -> Iterator[Row]:
    """Yields the dense run's loss, and the others' minus that."""
    runs, dense = _sparse_runs(study, variants, densities), study.result(LongRun())
    yield {"run": "dense AdamS", "bytes": "1", "validation loss": f"{dense['loss']:.3f}"}
    for name, run in runs.items():
        gap = f"{run['loss'] - dense['loss']:+.3f}"
        yield {"run": name, "bytes": byte_share(run["bytes"], dense["bytes"], 1), "validation loss": gap}


def picture(study: Study[LongRun]) -> Figure:
    """Plots the gap to the dense run's validation loss against the step."""
    figure, dense = Figure(figsize=(8, 3.2), layout="constrained"), dict(study.result(LongRun())["curve"])
    axes = figure.subplots()
    for name, run in _sparse_runs(study, tuple(VARIANTS), DENSITIES).items():
        gaps = [(step, loss - dense[step]) for step, loss in run["curve"] if step in dense]
        axes.plot(*np.transpose(gaps), label=name)
    axes.axhline(0, color="grey", linewidth=0.8)
    axes.set(xlabel="step", ylabel="loss minus dense AdamS's (nats)", xlim=0)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.legend(frameon=False)
    return figure


@dataclasses.dataclass(frozen=True)
class Settings:
    """SCAPE's claim in small."""

    out: pathlib.Path
    """Folder for the runs and their tables."""
    text: pathlib.Path | None = None
    """A prepared text with 1,024 token ids. Without it only the tables are written."""
    densities: tuple[float, ...] = DENSITIES[:2]
    """Densities of the long runs to train, beside dense AdamS."""
    variants: tuple[Literal["published", "unclipped", "compensated"], ...] = ("published",)
    """SCAPE in the long runs: as published, the same without clipping, or with our rule."""
    tables: tuple[Literal["rules", "changes"], ...] = ()
    """Tables of our rule in shorter runs, which replace the long ones."""


def main(settings: Settings) -> None:
    if settings.tables:
        study = open_study(settings.out / "rule.jsonl", settings.text)
        tables = {f"rule_{name}": rule_runs.TABLES[name] for name in settings.tables}
        study.fill(list(tables.values()))
        study.write(tables)
        return
    require_among("densities", settings.densities, DENSITIES)
    study = open_study(settings.out / "long.jsonl", settings.text)
    study.fill([functools.partial(long_runs, variants=settings.variants, densities=settings.densities)])
    study.write({"long_runs": long_runs})
    with contextlib.suppress(Missing):
        picture(Study(study.journal)).savefig(settings.out / "gap.png", dpi=110)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
