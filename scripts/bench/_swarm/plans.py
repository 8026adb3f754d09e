"""The runs of swarm.py: who trains, and what happens to them when."""

import dataclasses
import json
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from scripts.bench._swarm.task import WORKERS, Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """What the runs are made from."""

    rounds: int = 100
    """Rounds of each run."""
    local_steps: int = 30
    """H of every member; with adapted steps the maximum."""
    rows: int = 1
    """Sequences of 128 bytes in a member's step."""
    step_ms: float = 50.0
    """Minimum time of a local step; a faster member sleeps. It must leave time for all members on this machine's cores."""
    mbit: float = 30.0
    """Bandwidth of a link in Mbit/s."""
    stop_secs: float = 60.0
    """Time for which a member is stopped."""
    seeds: int = 3
    """Seeds of the undisturbed runs to compare with. The run with faults has the first one."""
    every: int = 5
    """Rounds between two evaluations."""


class Event(NamedTuple):
    """Happens in the middle of the local steps that follow a round."""

    round: int
    kind: Literal["kill", "stop", "join"]
    member: int = 0
    value: float = 0.0  # seconds of a stop


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """One run, which WORKERS members begin."""

    name: str
    system: Literal["swarm", "undisturbed"] = "swarm"
    task: Task
    mbit: float = 0.0  # of each link; an undisturbed run has none
    events: tuple[Event, ...] = ()
    every: int

    def stored(self) -> dict[str, Any]:
        """As the file with results has it."""
        return json.loads(json.dumps(dataclasses.asdict(self)))


def faults(s: Settings) -> Iterator[Plan]:
    """The member that is killed is the one through which the others have joined."""
    task = Task(
        rounds=s.rounds, local_steps=s.local_steps, rows=s.rows, step_ms=s.step_ms, learning_rate=3e-3, seed=0
    )
    for seed in range(s.seeds):
        name, own = f"{WORKERS} undisturbed, seed {seed}", dataclasses.replace(task, seed=seed, step_ms=0.0)
        yield Plan(name=name, system="undisturbed", task=own, every=s.every)
    kill, stop, join = (round(share * s.rounds) for share in (0.15, 0.3, 0.5))
    events = Event(kill, "kill", 0), Event(stop, "stop", 2, s.stop_secs), Event(join, "join", WORKERS)
    yield Plan(name="faults", task=task, mbit=s.mbit, events=events, every=s.every)
