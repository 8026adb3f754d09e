"""Whitened compressors beside dense AdamW, dense Muon and the methods with local steps, each tuned with the same effort.

    python scripts/bench/whitening.py --text data/ladder --out runs/whitening
    python scripts/bench/whitening.py --text data/ladder --out runs/whitening --parts table --methods AdamW --sizes 0.3

A command resumes where it was stopped. Several commands may fill one folder at once, one for each core or GPU.
"""

import dataclasses
import functools
import pathlib
from typing import Literal

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.study import Table
from scripts.bench._lib.trainer import open_study
from scripts.bench._whitening import plan, tables

Part = Literal["tuning", "table", "limits", "outer", "payload"]


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of whitening."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their tables."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it only the tables are written."""
    parts: tuple[Part, ...] = ("tuning", "table", "limits", "outer")
    """tuning finds the settings, and the other parts do so where it has not. table compares the methods, limits varies
    the workers, text and model, outer judges the outer step that the trainer picks, and payload compares gossip in int4
    with float32."""
    methods: tuple[str, ...] = plan.NAMES
    """Methods of the parts tuning and table."""
    sizes: tuple[float, ...] = tuple(plan.SEEDS)
    """Millions of parameters in the part table."""


def main(settings: Settings) -> None:
    require_among("methods", settings.methods, plan.NAMES)
    require_among("sizes", settings.sizes, plan.SEEDS)
    parts: dict[Part, list[Table]] = {
        "tuning": [functools.partial(tables.tuning, names=settings.methods)],
        "table": [
            functools.partial(table, names=settings.methods, sizes=settings.sizes)
            for table in (tables.methods, tables.rounds)
        ],
        "limits": [tables.limits],
        "outer": [tables.outer_step],
        "payload": [tables.payload],
    }
    study = open_study(settings.out / "runs.jsonl", settings.text)
    study.fill([table for name in settings.parts for table in parts[name]])
    study.write(tables.TABLES)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
