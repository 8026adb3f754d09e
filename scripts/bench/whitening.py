"""Whitened compressors beside dense AdamW, dense Muon and the methods with local steps, each tuned with the same effort.

    python scripts/bench/whitening.py --text data/ladder --out runs/whitening --methods AdamW --sizes 0.3
    python scripts/bench/whitening.py --text data/ladder --out runs/whitening
    python scripts/bench/whitening.py --out runs/whitening

The first command tunes one method at the smallest size, the second runs the whole study, and the third only writes the
tables. A command resumes where it was stopped, and repeats a few minutes. Several commands may fill one folder at once, one
for each core or GPU; each takes the next method and size that no other has.

runs.jsonl has a line for each run, and tables.json shows the runs that are there.
"""

import dataclasses
import functools
import pathlib
from typing import Any

from scape_gasloc.commands import _cli
from scripts.bench._lib import revisions
from scripts.bench._lib.common import save
from scripts.bench._lib.english import key_of
from scripts.bench._lib.folder import bind_to_text, claim
from scripts.bench._lib.study import Row, Study, markdown, write_table
from scripts.bench._whitening import cost, outer, plan, tables
from scripts.bench._whitening.point import Run
from scripts.bench._whitening.run import train

_DEFAULT_PARTS = ("tuning", "table", "limits", "outer")
PARTS = (*_DEFAULT_PARTS, "forms", "late", "payload")


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of whitening."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their tables."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it nothing is trained."""
    parts: tuple[str, ...] = dataclasses.field(default=_DEFAULT_PARTS, metadata={"choices": PARTS})
    """tuning finds the settings, and the other parts do so where it has not. table compares the methods, limits varies
    the workers, text and model, and outer judges the outer step that the trainer picks, whatever the methods and sizes.
    On request, forms varies the whitening, late applies each update one step later, and payload compares gossip in int4
    with float32."""
    methods: tuple[str, ...] = dataclasses.field(default=plan.DEFAULT_NAMES, metadata={"choices": plan.NAMES})
    """Methods to train. Those with rounds of 30 steps run on request: GASLoC, DiLoCo, MuLoCo, IsoLoCo, SparseLoCo,
    "GASLoC, Muon inside", "GASLoC, whitened AdamW inside" and "GASLoC, isotropic outer step"."""
    sizes: tuple[float, ...] = tuple(plan.SEEDS)
    """Millions of parameters."""
    cost: bool = False
    """Only write cost.json: the operations and state of llama500m on an H100. It needs `make gpu-compile`, but no GPU."""


class _Shared(Study[Run]):
    """A larger size needs the tuning of a smaller one. If another process has that run in hand, this one waits for it."""

    def result(self, point: Run) -> dict[str, Any]:
        with claim(self.journal.with_name("unfinished") / f"{key_of(point)}.lock", wait=True):
            return super().result(point)


def tables_of(out: pathlib.Path) -> dict[str, list[Row]]:
    """The rows of the tables by name, without empty tables."""
    study = Study[Run](out / "runs.jsonl")
    return {name: rows for name, table in tables.TABLES.items() if (rows := list(table(study)))}


def fill(settings: Settings, study: Study[Run], unfinished: pathlib.Path) -> None:
    """Does the chosen tasks that no other process has in hand."""
    for task in tables.tasks():
        if task.part in settings.parts and task.method in settings.methods and task.size in settings.sizes:
            with claim(unfinished / f"{key_of(task.name)}.lock") as is_ours:
                if is_ours:
                    task.losses(study)
    if "outer" in settings.parts:
        list(outer.outer_step(study))


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the tables."""
    for name, known in (("parts", PARTS), ("methods", plan.NAMES), ("sizes", plan.SEEDS)):
        if unknown := [x for x in getattr(settings, name) if x not in known]:
            raise ValueError(f"{name} must be among {', '.join(map(repr, known))}, got {unknown[0]!r}.")
    if settings.cost:
        stamp = revisions.stamp(("adamw", "compress", "onebit", "scape", "whiten"))
        save(settings.out / "cost.json", {"cost": (rows := list(cost.rows()))} | stamp, indent=1)
        print(markdown(rows))
        return
    journal, unfinished = settings.out / "runs.jsonl", settings.out / "unfinished"
    if settings.text:
        bind_to_text(settings.out, settings.text)
        fill(settings, _Shared(journal, functools.partial(train, settings.text, unfinished)), unfinished)
    elif not journal.exists():
        raise ValueError(f"{settings.out} has no runs yet. Give --text to train them.")
    found = tables_of(settings.out)
    for name in tables.TABLES:
        write_table(settings.out, name, found.get(name, []))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
