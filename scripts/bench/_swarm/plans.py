"""The runs of swarm.py, case by case: who trains over which links, and what happens to them when."""

import dataclasses
import json
from collections.abc import Callable, Iterator
from typing import Any, Literal, NamedTuple

from scripts.bench._swarm.task import Task

PAYLOADS: dict[str, dict[str, Any]] = {"float32": {}, "int8": {"payload_dtype": "int8"}}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """What the runs are made from."""

    rounds: int = 100
    """Rounds of the run with faults. Those with a slow link take a share of it."""
    local_steps: int = 30
    """H of every member; with adapted steps the maximum."""
    rows: int = 1
    """Sequences of 128 bytes in a member's step. The case slow_link takes the 4 of straggler.py."""
    step_ms: float = 50.0
    """Minimum time of a local step; a faster member sleeps. It must leave time for all members on this machine's cores."""
    stretch: float = 1.0
    """The case slow_link has straggler.py's steps and links, slower by this factor; its seconds are divided by it. 1 needs
    two free cores, 2.5 one."""
    mbit: float = 30.0
    """Bandwidth of a link in Mbit/s; a slow one has a tenth of it."""
    stop_secs: float = 60.0
    """Time for which a member is stopped."""
    seeds: int = 3
    """Seeds of the undisturbed runs to compare with. All other runs have the first one."""
    every: int = 5
    """Rounds between two evaluations."""

    def task(self, share: float, **changes: Any) -> Task:
        """The task of a run with this share of the rounds."""
        task = Task(
            rounds=max(2, round(share * self.rounds)),
            local_steps=self.local_steps,
            rows=self.rows,
            step_ms=self.step_ms,
            learning_rate=3e-3,
            seed=0,
        )
        return dataclasses.replace(task, **changes)


class Event(NamedTuple):
    """Happens in the middle of the local steps that follow a round."""

    round: int
    kind: Literal["kill", "stop", "join"]
    member: int = 0
    value: float = 0.0  # seconds of a stop


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """One run. Its members at the start are those of `links`; one that joins has the first link's speed."""

    name: str
    system: Literal["swarm", "undisturbed"] = "swarm"
    task: Task
    links: tuple[float, ...]  # Mbit/s
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    events: tuple[Event, ...] = ()
    stretch: float = 1.0
    every: int

    def stored(self) -> dict[str, Any]:
        """As the file with results has it."""
        return json.loads(json.dumps(dataclasses.asdict(self)))


def faults(s: Settings) -> Iterator[Plan]:
    """The member that is killed is the one through which the others have joined."""
    for seed in range(s.seeds):
        name, task = f"4 undisturbed, seed {seed}", s.task(1.0, seed=seed, step_ms=0.0)
        yield Plan(name=name, system="undisturbed", task=task, links=(0.0,) * 4, every=s.every)
    kill, stop, join = (round(share * s.rounds) for share in (0.15, 0.3, 0.5))
    events = Event(kill, "kill", 0), Event(stop, "stop", 2, s.stop_secs), Event(join, "join", 4)
    yield Plan(name="faults", task=s.task(1.0), links=(s.mbit,) * 4, events=events, every=s.every)


def slow_link(s: Settings) -> Iterator[Plan]:
    task, mbit = s.task(0.7, rows=4, step_ms=40.0 * s.stretch), s.mbit / s.stretch
    for payload, outer in PAYLOADS.items():
        yield Plan(
            name=f"slow link, {payload}",
            task=task,
            links=(mbit, mbit, mbit, mbit / 10),
            options={"outer": outer},
            stretch=s.stretch,
            every=s.every,
        )


CASES: dict[str, Callable[[Settings], Iterator[Plan]]] = {"faults": faults, "slow_link": slow_link}
