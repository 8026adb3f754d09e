"""Compares GASLoC with DiLoCo among many workers: in loss at equal bytes, and in the time that stalls cost.

    python scripts/bench/gossip.py --text data/ladder --out runs/gossip

A command resumes where it was stopped, and several may fill one folder at once.
"""

import dataclasses
import pathlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal

from scape_gasloc.commands import _cli
from scripts.bench._lib import stalls
from scripts.bench._lib.english_run import Run
from scripts.bench._lib.study import Study, climb
from scripts.bench._lib.tables import Row, write_table
from scripts.bench._lib.trainer import open_study
from scripts.bench._whitening.budget import LADDERS, Choice

_WORKERS, _LOCAL_STEPS, _STEPS = 32, 8, 1024
_DILOCO = "DiLoCo in `int2`"
# Name -> (graph, payload), the size of a group, and the outer momentum from which the search starts.
_METHODS = {
    _DILOCO: (("complete", "int2"), 1, 0.9),
    "GASLoC in groups of 4, `exponential`": (("exponential", "int4"), 4, 0.9),
    "GASLoC in `int4`, `random_pairs`": (("random_pairs", "int4"), 1, 0.8),
}
# Inner learning rates, times the factor by which the outer step lengthens them; see `Choice`.
_RATES = (0.008, 0.016, 0.032, 0.064, 0.128, 0.256)
_START = Choice(0, ("", ""), "adamw", 0.032, momentum=0.8, outer_rate=0.7)


@dataclasses.dataclass(frozen=True)
class GroupRun(Run):
    group_size: int = 1

    def arguments(self) -> str:
        return f"{super().arguments()} --outer.group_size {self.group_size}"


def _tuned(study: Study[Run], name: str) -> GroupRun:
    """Returns a method's run with its best inner rate, and then its best outer momentum, for the first seed."""
    form, size, momentum = _METHODS[name]

    def run(choice: Choice) -> GroupRun:
        fields = dataclasses.asdict(replace(choice, form=form, embedding_rate=8 * choice.rate).run())
        fields.update(workers=_WORKERS, local_steps=_LOCAL_STEPS, steps=_STEPS, group_size=size)
        return GroupRun(**fields)

    best: Any = replace(_START, outer_momentum=momentum)
    for key, ladder in (("rate", _RATES), ("outer_momentum", LADDERS["outer_momentum"])):
        best = climb(best, [replace(best, **{key: x}) for x in ladder], lambda x: study.loss(run(x)))
    return run(best)


def groups(study: Study[Run]) -> Iterator[Row]:
    """Yields DiLoCo's loss with 32 workers, and that of gossip minus it."""
    diloco = _tuned(study, _DILOCO)
    for name, (_, size, _) in _METHODS.items():
        run = _tuned(study, name)
        yield {
            "method": name,
            "workers that wait for each other": _WORKERS if run == diloco else 2 * size,
            "MB sent": f"{study.result(run)['bytes'] / 1e6:.1f}",
            "inner rate": f"{run.rate:g}",
            "outer step": f"{run.outer_rate:g}, {run.outer_momentum:g}",
            "loss": study.cell(run, None if run == diloco else diloco),
        }


@dataclasses.dataclass(frozen=True)
class Settings:
    """GASLoC among many workers."""

    out: pathlib.Path
    """Folder for the runs and their tables."""
    text: pathlib.Path | None = None
    """A prepared text with 1,024 token ids. Without it only the tables are written."""
    parts: tuple[Literal["groups", "stalls"], ...] = ("groups", "stalls")
    """groups compares losses. stalls takes times, and needs an idle machine."""
    processes: tuple[int, ...] = (4,)
    """Numbers of processes that stall."""


def main(settings: Settings) -> None:
    study = open_study(settings.out / "runs.jsonl", settings.text)
    if "groups" in settings.parts:
        study.fill([groups])
        study.write({"groups": groups})
    if "stalls" in settings.parts and settings.text:
        write_table(settings.out, "stalls", [stalls.measure(workers) for workers in settings.processes])


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
