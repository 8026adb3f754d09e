"""Runs that are carried out when a table first asks for them, and are tuned along ladders of values."""

import contextlib
import dataclasses
import fcntl
import functools
import hashlib
import json
import math
import pathlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from scripts.bench._lib import journal, revisions
from scripts.bench._lib.tables import Row, with_error, write_table

# A frozen dataclass, which says all about a run. Its `methods()` names those of revisions.py that the run uses.
Table = Callable[[Any], Iterable[Row]]  # of a study


class Missing(Exception):
    """A run is not in the journal, and this process is not to carry it out."""


@dataclasses.dataclass(frozen=True)
class Study[Point: Any]:
    """The runs of a journal, which several processes may fill at once.

    Attributes:
      train: from a point to its results. Without it, a run that the journal lacks raises Missing.
      seeds: those over which a loss is averaged.
      waits: whether to wait for a run that another process has begun, rather than raise Missing.
    """

    journal: pathlib.Path
    train: Callable[[Point], Row] | None = None
    seeds: Sequence[int] = (0, 1, 2)
    waits: bool = True

    def result(self, point: Point) -> Row:
        """Returns the results of a run, from the journal if it has them for the present revisions of its methods."""
        if run := self._look_up(point):
            return run
        if self.train is None:
            raise Missing
        with lock(self.journal.with_name("unfinished") / f"{key_of(point)}.lock", self.waits):
            if run := self._look_up(point):  # another process has just finished it
                return run
            print(f"{point} ...", flush=True)
            run = {
                "point": dataclasses.asdict(point),
                **self.train(point),
                **revisions.stamp(point.methods()),
            }
            return journal.add(self.journal, run)

    def _look_up(self, point: Point) -> Row | None:
        size = self.journal.stat().st_size if self.journal.exists() else 0
        return _runs_by_point(self.journal, size).get(_canonical(dataclasses.asdict(point)))

    def loss(self, point: Point) -> float:
        """Returns a run's loss, which is infinite if it diverged."""
        return loss if math.isfinite(loss := self.result(point)["loss"]) else math.inf

    def cell(self, point: Point, base: Point | None = None, seeds: Sequence[int] = ()) -> str:
        """Formats a run's loss, or how far it ends above `base` with the same seed. Missing seeds are left out."""
        values = []
        for seed in seeds or self.seeds:
            with contextlib.suppress(Missing):
                baseline = self.loss(dataclasses.replace(base, seed=seed)) if base else 0.0
                values.append(self.loss(dataclasses.replace(point, seed=seed)) - baseline)
        return with_error(values, "+" if base else "") if values else ""

    def tune(self, point: Point, ladders: Mapping[str, Sequence[float]]) -> Point:
        """Moves one setting after the other along its ladder, until neither neighbour has a lower loss."""
        for name, ladder in ladders.items():
            point = climb(point, [dataclasses.replace(point, **{name: x}) for x in ladder], self.loss)
        return point

    def fill(self, tables: Sequence[Table]) -> None:
        """Carries out the runs that these tables need, first those that no other process has begun."""
        for waits in (False, True):
            for table in tables:
                _rows(table, dataclasses.replace(self, waits=waits))

    def write(self, tables: Mapping[str, Table]) -> None:
        """Prints and stores the tables as far as the journal has their runs."""
        if not self.journal.exists():
            raise ValueError(f"{self.journal.parent} has no runs yet. Give --text to train them.")
        for name, table in tables.items():
            write_table(self.journal.parent, name, _rows(table, dataclasses.replace(self, train=None)))


def _rows(table: Table, study: Study[Any]) -> list[Row]:
    """Returns a table's rows up to the first that lacks a run."""
    rows = []
    with contextlib.suppress(Missing):
        for row in table(study):
            rows.append(row)
    return rows


def climb[Point: Any](start: Point, ladder: Sequence[Point], loss: Callable[[Point], float]) -> Point:
    """Returns the first rung from `start` whose neighbours have no lower loss."""
    at = ladder.index(start)
    for direction in (1, -1):
        while 0 <= at + direction < len(ladder) and loss(ladder[at]) > loss(ladder[at + direction]):
            at += direction
    return ladder[at]


def key_of(point: Any) -> str:
    """Names a run's files. The name changes with a method's revision, so that no run resumes under another rule."""
    identity = [dataclasses.asdict(point), revisions.stamp(point.methods())["revisions"]]
    return hashlib.sha256(_canonical(identity).encode()).hexdigest()[:16]


@contextlib.contextmanager
def lock(path: pathlib.Path, waits: bool = True) -> Iterator[None]:
    """Holds a lock that the system releases when the process ends. Raises Missing if it is taken and not `waits`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
        except BlockingIOError:
            raise Missing from None
        yield
        path.unlink(missing_ok=True)  # whoever takes it now finds the work done


def _canonical(value: Any) -> str:
    """Returns JSON in which 1 equals 1.0, and the order of keys does not count."""
    return json.dumps(json.loads(json.dumps(value), parse_int=float), sort_keys=True)


# A table asks for thousands of results. A journal only grows, so its size tells when another process has added one.
@functools.lru_cache(maxsize=4)
def _runs_by_point(path: pathlib.Path, size: int) -> dict[str, Row]:
    return {_canonical(x["point"]): x for x in reversed(journal.read(path)) if revisions.is_current(x, path)}
