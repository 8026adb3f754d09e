"""A run's plan, and the files by which its members talk to the bench.

Member N makes `N.ready` when it has loaded, and begins when the bench has made `N.go`. It adds a line to `N.jsonl` for each
round, with times on the clock that all processes of a machine share, and saves its parameters beside it: the model is
evaluated after the run, not during it. At the end it makes `N.done`, and stays for those that are behind.
"""

import dataclasses
import json
import pathlib
import signal
import sys
import time
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from scripts.bench._lib import journal, revisions
from scripts.bench._lib.processes import POLL_SECS
from scripts.bench._lib.tables import Row


class Event(NamedTuple):
    """Happens in the middle of the local steps that follow a round."""

    round: int
    kind: Literal["kill", "stop", "join"]
    member: int
    secs: float = 0.0  # of a stop


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """A run of GASLoC as a swarm, of gasloc or diloco as one group of processes, or undisturbed in this process."""

    system: Literal["swarm", "gasloc", "diloco", "undisturbed"] = "swarm"
    links: tuple[float, ...] = (
        30.0,
    ) * 4  # Mbit/s of each member at the start; one that joins has the first speed
    rounds: int = 100
    local_steps: int = 30  # with adaptive steps, the most
    rows: int = 1  # sequences in a member's step
    step_ms: float = (
        50.0  # a faster member sleeps, so that all compute equally fast, as separate machines would
    )
    payload: str = "float32"
    adapt: bool = True
    waits: bool = False  # whether a swarm's member waits for late proposals
    events: tuple[Event, ...] = ()
    every: int = 5  # rounds between two evaluations
    seed: int = 0

    @property
    def round_secs(self) -> float:
        return self.local_steps * self.step_ms * 1e-3

    @property
    def members(self) -> int:
        return len(self.links) + sum(kind == "join" for _, kind, *_ in self.events)

    def methods(self) -> set[str]:
        methods = revisions.of_rounds("diloco" if self.system == "diloco" else "gasloc", self.payload)
        return methods | {"uneven steps"} if self.adapt and self.system == "gasloc" else methods


@dataclasses.dataclass(frozen=True)
class Member:
    """One process of a run, and its side of the run's folder."""

    plan: Plan
    folder: pathlib.Path
    number: int
    joins_through: int  # a member's number, or its own if it founds the swarm

    def argument(self) -> str:
        return json.dumps(dataclasses.asdict(self), default=str)

    @classmethod
    def of_process(cls) -> "Member":
        given = json.loads(sys.argv[1])
        return cls(**given | {"plan": Plan(**given["plan"]), "folder": pathlib.Path(given["folder"])})

    def file(self, ending: str) -> pathlib.Path:
        return self.folder / f"{self.number}.{ending}"

    def wait_for_start(self) -> None:
        self.file("ready").touch()
        while not self.file("go").exists():
            time.sleep(POLL_SECS)

    def wait_for_end(self) -> None:
        self.file("done").touch()
        signal.pause()

    def record(self, row: Row, params: Any) -> None:
        """Adds a round: `round` (those done after it), `steps`, and the times `start`, `stepped` and `end`."""
        leaves = [np.ravel(x.addressable_data(0)) for x in jax.tree.leaves(params)]
        np.save(self.file(f"{row['round']}.npy"), np.concatenate(leaves))
        journal.add(self.file("jsonl"), row)

    def rows(self) -> list[Row]:
        return journal.read(self.file("jsonl"))

    def params(self, round: int) -> np.ndarray:
        """Returns all parameters after a round, as one vector."""
        return np.load(self.file(f"{round}.npy"))
