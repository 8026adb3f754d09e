"""The journal of timed runs: who is the fastest, and what is to be timed next."""

import dataclasses
import math
import pathlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from scripts.bench._lib import journal, revisions
from scripts.bench._race.contestants import BASELINE
from scripts.bench._race.plan import EVEN, FREE, OPTIMIZERS, UNEVEN, Entry
from scripts.bench._race.run import steady_from
from scripts.bench._race.task import Run

Field = Mapping[str, Sequence[Entry]]  # the contestants for one optimizer's loss
CLOSE_BEHIND = 2  # times the best time; whoever needs no more runs to the end


def secs_at(steps: Any, run: Run, clock: Sequence[Sequence[float]]) -> np.ndarray:
    """When a run has taken `steps`. Beyond its clock, it goes on at the mean pace of its steady steps."""
    logged, secs = np.array([(0, 0.0), *clock]).T
    start = min(steady_from(run), logged[-2])
    pace = (secs[-1] - np.interp(start, logged, secs)) / (logged[-1] - start)
    return np.interp(steps, logged, secs) + pace * np.maximum(np.subtract(steps, logged[-1]), 0)


class Timing(NamedTuple):
    run: Run
    link: str
    is_whole: bool = False


@dataclasses.dataclass(frozen=True)
class Timings:
    """Those in the journal at `path` whose even links have `mbit` Mbit/s."""

    path: pathlib.Path
    mbit: float

    def add(self, run: Run, link: str, timed: dict[str, Any]) -> None:
        row = {"run": dataclasses.asdict(run), "mbit": self.mbit, "link": link}
        journal.add(self.path, row | timed | revisions.stamp(run.methods()))

    def clocks(self, run: Run, link: str) -> list[Any]:
        """Those of the runs that ended, or if there are none, of those that were cut short."""
        key = run, self.mbit, link
        rows = [x for x in journal.read(self.path) if (Run(**x["run"]), x["mbit"], x["link"]) == key]
        clocks = [x["clock"] for x in rows if revisions.is_current(x, self.path)]
        return [clock for clock in clocks if clock[-1][0] == run.steps] or clocks

    def secs(self, run: Run, link: str) -> list[float]:
        return [float(secs_at(run.steps, run, clock)) for clock in self.clocks(run, link)]

    def median(self, run: Run, link: str) -> float:
        return float(np.median(self.secs(run, link) or [math.inf]))

    def endings(self, run: Run, link: str) -> int:
        return sum(clock[-1][0] == run.steps for clock in self.clocks(run, link))

    def has_any(self, optimizer: str) -> bool:
        return any(
            (x["run"]["optimizer"], x["mbit"]) == (optimizer, self.mbit) for x in journal.read(self.path)
        )

    def fastest(self, field: Field, link: str) -> dict[str, Entry]:
        """The best variant of each contestant, or its first if none is timed."""
        return {
            name: min(entries, key=lambda x: self.median(x.shortest, link))
            for name, entries in field.items()
            if entries and name != BASELINE
        }

    def pending_timings(self, field: Field, turns: int) -> Iterator[Timing]:
        """Yields what is lacking. Each timing must be added before the next is asked for, since it may change the order."""
        for link in (UNEVEN, EVEN):
            runs = [x.shortest for name in self.fastest(field, link) for x in field[name]]
            yield from (Timing(run, link) for run in runs if not self.clocks(run, link))
            while more := self.next_turn(field, link, turns):
                yield more
        runs = [x.shortest for x in self.fastest(field, EVEN).values()]
        yield from (Timing(run, FREE) for run in runs if not self.clocks(run, FREE))

    def next_turn(self, field: Field, link: str, turns: int) -> Timing | None:
        """Those close behind the best take turns, because the machine's speed drifts."""
        runs = [x.shortest for x in self.fastest(field, link).values()]
        # Beside a method with an optimizer of its own, the best of the others would be cut short.
        limit = CLOSE_BEHIND * min(
            (self.median(x, link) for x in runs if x.optimizer in OPTIMIZERS), default=math.inf
        )
        close = [run for run in runs if self.median(run, link) <= limit]
        run = min(close, key=lambda run: self.endings(run, link), default=None)
        return Timing(run, link, True) if run and self.endings(run, link) < turns else None
