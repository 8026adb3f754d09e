"""`compress` before AdamW and Muon, at the settings of their dense runs, beside other exchanges with the same bytes.

    python scripts/bench/compress.py --text data/ladder --out runs/compress --parts main --sizes 0.3
    python scripts/bench/compress.py --text data/ladder --out runs/compress
    python scripts/bench/compress.py --out runs/compress

The first command trains the smallest models, the second runs the whole study, and the third only writes the tables. A
command resumes where it was stopped. Several commands may fill one folder at once, one for each core or GPU.
"""

import contextlib
import dataclasses
import functools
import pathlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from scape_gasloc.commands import _cli
from scripts.bench._compress.run import Run, train
from scripts.bench._lib.english import key_of
from scripts.bench._lib.folder import bind_to_text, claim
from scripts.bench._lib.study import Missing, Row, Study, with_error, write_table

SEEDS = {0.3: (0, 1, 2), 1.0: (0, 1, 2), 3.0: (0,)}
# The dense runs, as the study of whitening has tuned them: the settings, and the learning rate of each size.
OPTIMIZERS = {
    "AdamW": (Run("adamw", b1=0.95, workers=4), {0.3: 0.0113, 1.0: 0.0113, 3.0: 0.00283}),
    "Muon": (Run("muon", momentum=0.95, workers=4), {0.3: 0.016, 1.0: 0.0113, 3.0: 0.008}),
}
# Name -> the part of the study, the exchange and its bits.
EXCHANGES = {
    "`compress`": ("main", "compress", 2),
    "`compress`, `bits=1`": ("main", "compress", 1),
    "float32, summed in another order": ("control", "dense", 0),
    "plain quantiser, 6 levels": ("rivals", "quantiser", 2),
    "plain quantiser, 3 levels": ("rivals", "quantiser", 1),
    "PowerSGD": ("rivals", "powersgd", 2),
    "PowerSGD, lower rank": ("rivals", "powersgd", 1),
}
LIMITS: dict[str, dict[str, Any]] = {
    "8 workers with unlike text": {"workers": 8, "unlike": True},
    "32 workers of 64 tokens": {"workers": 32},
    "8 times the batch": {"batch": 16384},
}
# AdamW's default b1, many workers and few steps. The embedding's rate grows with the cube root of the run's shortening.
HARD = Run(
    "adamw", b1=0.9, workers=16, batch=8192, steps=400, local_steps=20, rate=0.0113, embedding_rate=0.0874,
    exchange="compress", bits=2,
)  # fmt: skip
PARTS = ("two_bits", "main", "limits", "control", "rivals", "hard", "overlap")


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of compress."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their tables."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it nothing is trained."""
    parts: tuple[str, ...] = PARTS
    """main has compress, and two_bits only its default. limits varies the workers, text and batch, control shows what
    rounding alone does, rivals has the other exchanges, hard has AdamW with b1 = 0.9, 16 workers and 400 large batches, and
    overlap repeats main and hard with overlap."""
    sizes: tuple[float, ...] = tuple(SEEDS)
    """Millions of parameters."""


def dense_run(optimizer: str, size: float) -> Run:
    run, rates = OPTIMIZERS[optimizer]
    return replace(run, size=size, rate=rates[size])


def twin(run: Run) -> Run:
    """The dense run on the same batches. They depend on the number of workers only with unlike text."""
    return replace(run, exchange="", bits=0, overlap=False, workers=run.workers if run.unlike else 4)


def limit_run(optimizer: str, limit: str) -> Run:
    return replace(dense_run(optimizer, min(SEEDS)), exchange="compress", bits=2, **LIMITS[limit])


def overlap_runs() -> Iterator[tuple[str, Run, tuple[int, ...]]]:
    """Yields the name, the run and the seeds of each setting in which overlap is tried."""
    for size, seeds in ((0.3, SEEDS[0.3]), (1.0, (0,))):
        for name in OPTIMIZERS:
            yield (
                f"{name}, {size:g} M",
                replace(dense_run(name, size), exchange="compress", bits=2, overlap=True),
                seeds,
            )
    yield "AdamW, `b1=0.9`, 16 workers", replace(HARD, overlap=True), SEEDS[HARD.size]


def tasks(settings: Settings) -> Iterator[list[Run]]:
    """Runs that share a compiled step, in the order of the parts."""
    for part in settings.parts:
        for size in settings.sizes:
            if part == "hard" and size == HARD.size:
                yield from ([replace(x, seed=seed) for seed in SEEDS[size]] for x in (twin(HARD), HARD))
            for _, run, seeds in overlap_runs():
                if part == "overlap" and size == run.size:
                    yield from ([replace(x, seed=seed) for seed in seeds] for x in (twin(run), run))
            for optimizer in OPTIMIZERS:
                runs = [limit_run(optimizer, x) for x in LIMITS if part == "limits" and size == min(SEEDS)]
                dense = dense_run(optimizer, size)
                runs += [replace(dense, exchange=x, bits=b) for of, x, b in EXCHANGES.values() if of == part]
                if part == "two_bits":
                    runs.append(replace(dense, exchange="compress", bits=2))
                seeds = (0,) if part == "limits" else SEEDS[size]
                yield from (
                    [replace(x, seed=seed) for seed in seeds] for run in runs for x in (twin(run), run)
                )


def _cell(study: Study[Run], run: Run, seeds: tuple[int, ...]) -> str:
    """A dense run's loss, or how far another lies above its twin, over the seeds that there are."""
    found = []
    for one in (replace(run, seed=seed) for seed in seeds):
        with contextlib.suppress(Missing):
            found.append(study.result(one)["loss"] - (study.result(twin(one))["loss"] if run.exchange else 0))
    return with_error(np.array(found), "+" if run.exchange else "") if found else ""


def sizes_table(study: Study[Run]) -> Iterator[Row]:
    for optimizer in OPTIMIZERS:
        for name, (_, exchange, bits) in ({"float32": ("", "", 0)} | EXCHANGES).items():
            runs = {size: replace(dense_run(optimizer, size), exchange=exchange, bits=bits) for size in SEEDS}
            if any((cells := {f"{x:g} M": _cell(study, run, SEEDS[x]) for x, run in runs.items()}).values()):
                ratios = []
                for run in runs.values():
                    with contextlib.suppress(Missing):
                        ratios.append(study.result(twin(run))["bytes"] / study.result(run)["bytes"])
                shares = ", ".join(f"1/{x:.1f}" for x in ratios) if bits else "1"
                yield {"optimizer": optimizer, "exchange": name, "bytes, by size": shares} | cells


def limits_table(study: Study[Run]) -> Iterator[Row]:
    for limit in LIMITS:
        if any((cells := {x: _cell(study, limit_run(x, limit), (0,)) for x in OPTIMIZERS}).values()):
            yield {"setting": limit} | cells


def hard_table(study: Study[Run]) -> Iterator[Row]:
    dense, gap = (_cell(study, run, SEEDS[HARD.size]) for run in (twin(HARD), HARD))
    if gap:
        yield {"loss in float32": dense, "`compress`": gap}


def overlap_table(study: Study[Run]) -> Iterator[Row]:
    for name, run, seeds in overlap_runs():
        if gap := _cell(study, run, seeds):
            yield {
                "setting": name,
                "`compress`": _cell(study, replace(run, overlap=False), seeds),
                "with overlap": gap,
            }


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the tables."""
    for name, known in (("parts", PARTS), ("sizes", SEEDS)):
        if unknown := [x for x in getattr(settings, name) if x not in known]:
            raise ValueError(f"{name} must be among {', '.join(map(repr, known))}, got {unknown[0]!r}.")
    journal, unfinished = settings.out / "runs.jsonl", settings.out / "unfinished"
    if settings.text:
        bind_to_text(settings.out, settings.text)
        study = Study(journal, functools.partial(train, settings.text, unfinished))
        for runs in tasks(settings):
            with claim(unfinished / f"{key_of(runs[0])}.lock") as is_ours:
                for run in runs if is_ours else ():
                    study.result(run)
    elif not journal.exists():
        raise ValueError(f"{settings.out} has no runs yet. Give --text to train them.")
    tables = {"sizes": sizes_table, "limits": limits_table, "hard": hard_table, "overlap": overlap_table}
    for name, table in tables.items():
        write_table(settings.out, name, list(table(Study[Run](journal))))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
