"""Many short runs in a journal: tuning along ladders of values, and figures over seeds."""

import dataclasses
import functools
import math
import pathlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

import numpy as np

from scape_gasloc import _json
from scripts.bench._lib import journal as _journal
from scripts.bench._lib import revisions
from scripts.bench._lib.common import save

Row = dict[str, Any]
# A frozen dataclass, which says all about a run. Its `_methods()` names those of revisions.py that the run uses.
Point = TypeVar("Point", bound=Any)


class Missing(Exception):
    """A run is not in the journal, and the study is not to train it."""


@dataclasses.dataclass(frozen=True)
class Study(Generic[Point]):
    """Runs that are trained when they are first asked for. Several processes may fill one journal.

    Attributes:
      journal: a file with a line of JSON for each run.
      train: from a point to its results, which include "loss". Without it, a run that the journal lacks raises Missing.
      seeds: those of `over_seeds`, for points with a field `seed`. The first one tunes the tables of `write`.
    """

    journal: pathlib.Path
    train: Callable[[Point], dict[str, Any]] | None = None
    seeds: Sequence[int] = (0, 1, 2)

    def result(self, point: Point) -> dict[str, Any]:
        """The results of a run, from the journal if it has them for the present revisions of its methods."""
        if (run := finished(self.journal, type(point)).get(point)) is not None:
            return run
        if self.train is None:
            raise Missing
        began, stamp = time.perf_counter(), revisions.stamp(methods_of(point))
        run = _journal.add(self.journal, {"point": dataclasses.asdict(point), **self.train(point), **stamp})
        print(
            *dataclasses.astuple(point),
            f"-> {run['loss']:.4f}, {time.perf_counter() - began:.0f} s",
            flush=True,
        )
        return run

    def over_seeds(self, point: Point, figure: str = "loss") -> np.ndarray:
        """Returns a metric of the point's run for each seed."""
        return np.array([self.result(dataclasses.replace(point, seed=seed))[figure] for seed in self.seeds])

    def gap(self, point: Point, other: Point, figure: str = "loss") -> str:
        """Formats how far a point ends above another with the same seed."""
        gaps = self.over_seeds(point, figure) - self.over_seeds(other, figure)
        return "" if point == other else with_error(gaps, "+")

    def tuned(self, point: Point, ladders: Mapping[str, Sequence[float]]) -> Point:
        """Moves one setting after the other along its ladder, until neither neighbour has a lower loss."""
        for name, ladder in ladders.items():
            points = [dataclasses.replace(point, **{name: value}) for value in ladder]
            point = climbed(point, points, lambda point: rank(self.result(point)))
        return point

    def write(
        self, tables: Mapping[str, Callable[..., Iterable[Row]]], names: Sequence[str], base: Point
    ) -> None:
        """Prints these tables, each a function of (study, base), and keeps their rows in tables.json."""
        if unknown := sorted(set(names) - set(tables)):
            raise ValueError(f"tables must be among {', '.join(tables)}, got {', '.join(unknown)}.")
        if not self.seeds:
            raise ValueError("no seeds were given. Give at least one.")
        base = dataclasses.replace(base, seed=self.seeds[0])
        for name in names:
            write_table(self.journal.parent, name, list(tables[name](self, base)))


def climbed(start: Point, ladder: Sequence[Point], loss: Callable[[Point], float]) -> Point:
    """The first rung from `start` whose neighbours have no lower loss."""
    at = ladder.index(start)
    for direction in (1, -1):
        while 0 <= at + direction < len(ladder) and loss(ladder[at]) > loss(ladder[at + direction]):
            at += direction
    return ladder[at]


def rank(result: Row) -> float:
    """A run's loss, with a run that diverged behind all others."""
    return result["loss"] if math.isfinite(result["loss"]) else math.inf


def write_table(folder: pathlib.Path, name: str, rows: list[Row]) -> None:
    """Prints a table, and keeps its rows beside the others in tables.json. An empty one removes its earlier rows."""
    save_table(folder, name, rows)
    if rows:
        print(f"\n{name}\n\n{markdown(rows)}", flush=True)


def save_table(folder: pathlib.Path, name: str, rows: list[Row]) -> None:
    """Stores a table with the revisions of the folder's runs, so that it cannot outlive them unnoticed."""
    runs = [
        run for path in folder.glob("*.jsonl") for run in _journal.read(path) if not revisions.outdated(run)
    ]
    used = {method: revision for run in runs for method, revision in run.get("revisions", {}).items()}
    for file, entry in (
        ("tables.json", rows),
        ("table_revisions.json", {"revisions": dict(sorted(used.items()))}),
    ):
        stored = _json.loads(path.read_text()) if (path := folder / file).exists() else {}
        save(path, {key: x for key, x in (stored | {name: entry}).items() if rows or key != name}, indent=1)


def methods_of(point: Any) -> set[str]:
    return point._methods() if hasattr(point, "_methods") else set()


def finished(journal: pathlib.Path, kind: Callable[..., Point]) -> dict[Point, dict[str, Any]]:
    """The results of all runs in a journal that are up to date."""
    return dict(_by_point(kind, journal, _journal.text_of(journal)))


@functools.lru_cache(maxsize=4)  # a table asks for thousands of results, while other processes may add some
def _by_point(kind: Any, journal: pathlib.Path, text: str) -> dict[Any, dict[str, Any]]:
    runs: dict[Any, dict[str, Any]] = {}
    for run in _journal.parsed(text):
        if revisions.is_reusable(run, methods_of(point := kind(**run["point"])), journal):
            runs.setdefault(point, run)
    return runs


def with_error(values: np.ndarray, sign: str = "") -> str:
    """The mean over seeds and its standard error."""
    error = f" ± {values.std(ddof=1) / math.sqrt(len(values)):.3f}" if len(values) > 1 else ""
    return f"{values.mean():{sign}.3f}{error}"


def markdown(rows: Sequence[Mapping[str, Any]]) -> str:
    """A table whose columns are the keys of its rows."""
    lines = [f"| {' | '.join(map(str, cells))} |" for cells in (rows[0], *(row.values() for row in rows))]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])
