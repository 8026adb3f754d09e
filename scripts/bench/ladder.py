"""The scaling study: trains models of growing size with six methods, and compares their losses with AdamW's.

    python scripts/bench/ladder.py --text data/ladder --out runs/ladder --parts short --sizes 0.1 --seeds 0
    python scripts/bench/ladder.py --text data/ladder --out runs/ladder
    python scripts/bench/ladder.py --out runs/ladder

The first command takes minutes, the second more than a year of a CPU core, and the third only writes the tables. Small sizes
come first. A command resumes where it was stopped, and repeats a few minutes. Several commands may fill one folder at
once, one for each core or GPU; each takes the next run that no other has.

runs.jsonl has a line for each run. tables.json, limits.json and ladder.png show the runs that are there.
"""

import dataclasses
import functools
import pathlib

from scape_gasloc.commands import _cli
from scripts.bench._ladder import plan
from scripts.bench._ladder.picture import picture
from scripts.bench._ladder.results import Results
from scripts.bench._ladder.run import Run, train
from scripts.bench._ladder.tables import LIMITS, SCALING
from scripts.bench._lib.common import save
from scripts.bench._lib.english import SHAPES
from scripts.bench._lib.folder import bind_to_text, fill
from scripts.bench._lib.folder import claim as claim  # a released name
from scripts.bench._lib.study import Row, Study, finished, markdown

TABLES = {"tables.json": SCALING, "limits.json": LIMITS}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The ladder of sizes."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their tables."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it nothing is trained."""
    parts: tuple[str, ...] = tuple(plan.PARTS)
    """short has 1 M tokens at each size and full 20 for each parameter; the others vary one thing at a small size."""
    methods: tuple[str, ...] = tuple(plan.METHODS)
    """Methods to train."""
    sizes: tuple[float, ...] = plan.SIZES
    """Millions of parameters. There are also 134 and 500, the sizes of the recipes."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds of parameters and text; the parts rates, tuning and memory have only seed 0."""


def check(settings: Settings) -> None:
    """Raises ValueError for a choice that the ladder does not have."""
    for name, known in (("parts", plan.PARTS), ("methods", plan.METHODS), ("sizes", SHAPES)):
        if unknown := [x for x in getattr(settings, name) if x not in known]:
            raise ValueError(f"{name} must be among {', '.join(map(str, known))}, got {unknown[0]}.")
    if any(seed < 0 for seed in settings.seeds):
        raise ValueError(f"seeds must be at least 0, got {min(settings.seeds)}.")


def tables_of(results: Results) -> dict[str, dict[str, list[Row]]]:
    """For each file the rows of its tables by name, without empty tables."""
    return {
        file: {name: rows for name, table in tables.items() if (rows := list(table(results)))}
        for file, tables in TABLES.items()
    }


def report(out: pathlib.Path, results: Results) -> None:
    for file, tables in tables_of(results).items():
        save(out / file, tables, indent=1)
        for name, rows in tables.items():
            print(f"\n{name}\n\n{markdown(rows)}")
    if any(
        len(results.gaps(run)) for run in results.runs if run.method != "adamw" and run.size in plan.SIZES
    ):
        picture(results).savefig(out / "ladder.png", dpi=110)


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes tables and picture."""
    check(settings)
    journal, unfinished = settings.out / "runs.jsonl", settings.out / "unfinished"
    if settings.text:
        bind_to_text(settings.out, settings.text)
        runs = plan.planned(settings.parts, settings.methods, settings.sizes, settings.seeds)
        fill(Study(journal, functools.partial(train, settings.text, unfinished)), runs, unfinished)
    elif not journal.exists():
        raise ValueError(f"{settings.out} has no runs yet. Give --text to train them.")
    report(settings.out, Results(finished(journal, Run)))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
