"""The scaling study: trains models of growing size with six methods, and compares their losses with AdamW's.

    python scripts/bench/ladder.py --text data/ladder --out runs/ladder --parts short --sizes 0.1 --seeds 0
    python scripts/bench/ladder.py --text data/ladder --out runs/ladder
    python scripts/bench/ladder.py --out runs/ladder

The first command takes minutes, the second more than a year of a CPU core, and the third only writes the table. Small sizes
come first. A command resumes where it was stopped, and repeats a few minutes. Several commands may fill one folder at
once, one for each core or GPU; each takes the next run that no other has.

runs.jsonl has a line for each run. tables.json shows the runs that are there.
"""

import dataclasses
import functools
import pathlib

from scape_gasloc.commands import _command
from scripts.bench._ladder import plan
from scripts.bench._ladder.results import Results, table
from scripts.bench._ladder.run import Run, train
from scripts.bench._lib.english import SHAPES
from scripts.bench._lib.folder import bind_to_text, fill
from scripts.bench._lib.study import Study, finished, write_table


@dataclasses.dataclass(frozen=True)
class Settings:
    """The ladder of sizes."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their table."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it nothing is trained."""
    parts: tuple[str, ...] = tuple(plan.PARTS)
    """short has 1 M tokens at each size, full 20 for each parameter, and long 8 M at the smallest size. retuned repeats two
    runs of AdamW at a better rate."""
    methods: tuple[str, ...] = tuple(plan.METHODS)
    """Methods to train."""
    sizes: tuple[float, ...] = plan.SIZES
    """Millions of parameters. There are also 134 and 500, the sizes of the recipes."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds of parameters and text."""


def check(settings: Settings) -> None:
    """Raises ValueError for a choice that the ladder does not have."""
    for name, known in (("parts", plan.PARTS), ("methods", plan.METHODS), ("sizes", SHAPES)):
        if unknown := [x for x in getattr(settings, name) if x not in known]:
            raise ValueError(f"{name} must be among {', '.join(map(str, known))}, got {unknown[0]}.")
    if any(seed < 0 for seed in settings.seeds):
        raise ValueError(f"seeds must be at least 0, got {min(settings.seeds)}.")


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the table."""
    check(settings)
    journal, unfinished = settings.out / "runs.jsonl", settings.out / "unfinished"
    if settings.text:
        bind_to_text(settings.out, settings.text)
        runs = plan.planned(settings.parts, settings.methods, settings.sizes, settings.seeds)
        fill(Study(journal, functools.partial(train, settings.text, unfinished)), runs, unfinished)
    elif not journal.exists():
        raise ValueError(f"{settings.out} has no runs yet. Give --text to train them.")
    if rows := list(table(Results(finished(journal, Run)))):
        write_table(settings.out, "gaps", rows)


if __name__ == "__main__":
    _command.run(main, Settings, __doc__)
