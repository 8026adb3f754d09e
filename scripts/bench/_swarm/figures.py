"""Figures of one stored run of swarm.py: rates, waits, and the loss at a given amount of text."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from scripts.bench._swarm.task import Row

COMPILED_AFTER = 2  # rounds; the small programs of an exchange are compiled in the first ones


class Phase(NamedTuple):
    """The time from an event to the next; the first phase has no event."""

    event: Row | None
    begin: float
    end: float

    def of(self, rows: list[Row]) -> list[Row]:
        """The rounds that end in this phase."""
        return [row for row in rows[COMPILED_AFTER:] if self.begin < row["end"] <= self.end]


def phases(run: Row) -> Iterator[Phase]:
    times = [0.0, *(event["at"] for event in run["events"]), secs(run)]
    return map(Phase, [None, *run["events"]], times, times[1:])


def secs(run: Row) -> float:
    return max(rows[-1]["end"] for rows in run["members"] if rows)


def bystanders(run: Row) -> list[list[Row]]:
    """The rounds of each member to which nothing has happened."""
    struck = {event["member"] for event in run["events"]}
    return [rows for number, rows in enumerate(run["members"]) if number not in struck]


def step_rate(rows: list[Row]) -> float:
    """Local steps a second, over these rounds with their exchanges."""
    return sum(row["steps"] for row in rows) / sum(row["end"] - row["start"] for row in rows)


def overrun(run: Row) -> float:
    """By which share the local steps took longer than their pace: 0 if the cores kept up."""
    rows = [row for rows in run["members"] for row in rows]
    stops = [event["at"] for event in run["events"] if event["kind"] == "stop"]
    rows = [row for row in rows if not any(row["start"] < at < row["stepped"] for at in stops)]
    paced_secs = sum(row["steps"] for row in rows) * run["plan"]["task"]["step_ms"] * 1e-3
    return sum(row["stepped"] - row["start"] for row in rows) / paced_secs - 1


def loss_at(run: Row, name: str, value: float) -> float:
    """The loss at a `round` or a number of `steps`, linear between evaluations."""
    return float(np.interp(value, *np.array([(point[name], point["loss"]) for point in run["curve"]]).T))


def references(runs: dict[str, Row], run: Row) -> list[Row]:
    """The undisturbed runs of the same task, by their seeds."""

    def same(plan: Row) -> tuple[object, ...]:
        return tuple(plan["task"][key] for key in ("local_steps", "rows", "learning_rate"))

    found = [
        other
        for other in runs.values()
        if other["plan"]["system"] == "undisturbed"
        and same(other["plan"]) == same(run["plan"])
        and other["plan"]["task"]["rounds"] >= run["plan"]["task"]["rounds"]
    ]
    return sorted(found, key=lambda other: other["plan"]["task"]["seed"])
