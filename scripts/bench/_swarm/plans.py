"""The runs of swarm.py, case by case: who trains over which links, and what happens to them when."""

import dataclasses
import json
from collections.abc import Callable, Iterator
from typing import Any, Literal, NamedTuple

from scripts.bench._swarm.task import Task

NEVER_SECS = 600.0  # a wait that makes the swarm synchronous
PAYLOADS: dict[str, dict[str, Any]] = {
    "float32": {},
    "int8": {"payload_dtype": "int8"},
    "SPICE 0.1": {"payload_density": 0.1},
}
# The README of torchft starts its lighthouse with the first. The second notices a death within ten heartbeats; its
# join_timeout_ms must still exceed a round, or a member that joins stays out of step with the others.
LIGHTHOUSES = {
    "torchft": {"quorum_tick_ms": 100, "join_timeout_ms": 10_000, "heartbeat_timeout_ms": 5000},
    "torchft, short timeouts": {
        "quorum_tick_ms": 10,
        "join_timeout_ms": 10_000,
        "heartbeat_timeout_ms": 1000,
    },
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """What the runs are made from."""

    rounds: int = 100
    """Rounds of the run with faults. The other runs take shares of it."""
    local_steps: int = 30
    """H of every member; with adapted steps the maximum."""
    rows: int = 1
    """Sequences of 128 bytes in a member's step. The case slow_link takes the 4 of straggler.py."""
    step_ms: float = 50.0
    """Minimum time of a local step; a faster member sleeps. It must leave time for all members on this machine's cores."""
    peer_step_ms: float = 120.0
    """The same for both sides of the case beside, since torch takes longer for a step."""
    stretch: float = 1.0
    """The case slow_link has straggler.py's steps and links, slower by this factor; its seconds are divided by it. 1 needs
    two free cores, 2.5 one."""
    mbit: float = 30.0
    """Bandwidth of a link in Mbit/s; a slow one has a tenth of it."""
    stop_secs: float = 60.0
    """Time for which a member is stopped."""
    speeds: tuple[float, ...] = (30.0, 100.0, 1000.0)
    """Bandwidths of the case overhead in Mbit/s."""
    entries: int = 2**21
    """Parameters of the case overhead."""
    seeds: int = 3
    """Seeds of the undisturbed runs to compare with, and of late proposals. All other runs have the first one."""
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
    kind: Literal["kill", "stop", "join", "links"]
    member: int = 0
    value: float = 0.0  # seconds of a stop, or Mbit/s of all links


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """One run. Its members at the start are those of `links`; one that joins has the first link's speed."""

    name: str
    system: Literal["swarm", "torchft", "message", "undisturbed"] = "swarm"
    task: Task
    links: tuple[float, ...]  # Mbit/s
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    events: tuple[Event, ...] = ()
    stretch: float = 1.0
    every: int

    def stored(self) -> dict[str, Any]:
        """As the file with results has it."""
        return json.loads(json.dumps(dataclasses.asdict(self)))


def _undisturbed(s: Settings, workers: int, share: float) -> Iterator[Plan]:
    for seed in range(s.seeds):
        name, task = f"{workers} undisturbed, seed {seed}", s.task(share, seed=seed, step_ms=0.0)
        yield Plan(name=name, system="undisturbed", task=task, links=(0.0,) * workers, every=s.every)


def faults(s: Settings) -> Iterator[Plan]:
    """The member that is killed is the one through which the others have joined."""
    yield from _undisturbed(s, 4, 1.0)
    kill, stop, join = (round(share * s.rounds) for share in (0.15, 0.3, 0.5))
    events = Event(kill, "kill", 0), Event(stop, "stop", 2, s.stop_secs), Event(join, "join", 4)
    yield Plan(name="faults", task=s.task(1.0), links=(s.mbit,) * 4, events=events, every=s.every)


def slow_link(s: Settings) -> Iterator[Plan]:
    task, mbit = s.task(0.7, rows=4, step_ms=40.0 * s.stretch), s.mbit / s.stretch
    for payload in ("float32", "int8"):
        yield Plan(
            name=f"slow link, {payload}",
            task=task,
            links=(mbit, mbit, mbit, mbit / 10),
            options={"outer": PAYLOADS[payload]},
            stretch=s.stretch,
            every=s.every,
        )


def lateness(s: Settings) -> Iterator[Plan]:
    """Steps do not adapt, so that all runs have the same tokens. The default, max_age 2, runs with every seed."""
    yield from _undisturbed(s, 4, 1.0)
    yield from _undisturbed(s, 2, 0.4)
    slow = s.mbit / 10
    rules: dict[str, dict[str, Any]] = {f"max_age {age}": {"max_age": age} for age in range(3)}
    rules["synchronous"] = {"wait_secs": NEVER_SECS}
    for name, links, chosen in (
        ("one slow of four", (s.mbit, s.mbit, s.mbit, slow), tuple(rules)),
        ("two slow", (slow, slow), ("max_age 2", "synchronous")),
    ):
        for rule in chosen:
            for seed in range(s.seeds if rule == "max_age 2" else 1):
                yield Plan(
                    name=f"{name}, {rule}, seed {seed}",
                    task=s.task(0.4, seed=seed),
                    links=links,
                    options={"swarm": rules[rule] | {"adapt": False}},
                    every=s.every,
                )


def overhead(s: Settings) -> Iterator[Plan]:
    """Two members that wait for each other, seven rounds at each speed."""
    events = tuple(Event(1 + 7 * i, "links", value=mbit) for i, mbit in enumerate(s.speeds))
    task = s.task(0.0, rounds=1 + 7 * len(events), local_steps=1, step_ms=300.0)
    for payload, outer in PAYLOADS.items():
        yield Plan(
            name=f"overhead, {payload}",
            system="message",
            task=task,
            links=(max(s.speeds),) * 2,
            options={"outer": outer, "swarm": {"wait_secs": NEVER_SECS}, "entries": s.entries},
            events=events,
            every=0,
        )


def beside(s: Settings) -> Iterator[Plan]:
    task = s.task(0.24, step_ms=s.peer_step_ms)
    events = Event(task.rounds // 3, "kill", 3), Event(task.rounds * 7 // 12, "join", 4)
    plan = Plan(name="beside, swarm", task=task, links=(s.mbit,) * 4, events=events, every=1)
    for name, lighthouse in LIGHTHOUSES.items():
        yield dataclasses.replace(
            plan, name=f"beside, {name}", system="torchft", options={"lighthouse": lighthouse}
        )
    yield plan


CASES: dict[str, Callable[[Settings], Iterator[Plan]]] = {
    case.__name__: case for case in (faults, slow_link, lateness, overhead, beside)
}
