"""Figures of one stored run of swarm.py: rates, waits, and the loss at a given amount of text."""

import statistics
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
    struck = {event.get("member") for event in run["events"]}
    return [rows for number, rows in enumerate(run["members"]) if number not in struck]


def step_secs(run: Row) -> float:
    return run["plan"]["task"]["step_ms"] * 1e-3


def step_rate(rows: list[Row]) -> float:
    """Local steps a second, over these rounds with their exchanges."""
    return sum(row["steps"] for row in rows) / sum(row["end"] - row["start"] for row in rows)


def lost_secs(run: Row, row: Row) -> float:
    """The time of a round that did not go into steps which count."""
    return row["end"] - row["start"] - row["kept"] * row["steps"] * step_secs(run)


def idle(rows: list[Row]) -> float:
    """The share of time without local steps, as straggler.py has it."""
    return 1 - sum(row["stepped"] - row["start"] for row in rows) / rows[-1]["end"]


def overrun(run: Row) -> float:
    """By which share the local steps took longer than their pace: 0 if the cores kept up."""
    rows = [row for rows in run["members"] for row in rows]
    stops = [event["at"] for event in run["events"] if event["kind"] == "stop"]
    rows = [row for row in rows if not any(row["start"] < at < row["stepped"] for at in stops)]
    return sum(r["stepped"] - r["start"] for r in rows) / sum(r["steps"] * step_secs(run) for r in rows) - 1


def share(run: Row, name: str) -> float:
    """Proposals of a kind for each round of a member."""
    return statistics.fmean(row[name] for rows in run["members"] for row in rows)


def loss_at(run: Row, name: str, value: float) -> float:
    """The loss at a `round`, a number of `steps` or a time `at`, linear between evaluations."""
    return float(np.interp(value, *np.array([(point[name], point["loss"]) for point in run["curve"]]).T))


def references(runs: dict[str, Row], run: Row) -> list[Row]:
    """The undisturbed runs of the same task, with as many workers as the run had at its start, by their seeds."""

    def same(plan: Row) -> tuple[object, ...]:
        return len(plan["links"]), *(plan["task"][key] for key in ("local_steps", "rows", "learning_rate"))

    found = [
        other
        for other in runs.values()
        if other["plan"]["system"] == "undisturbed"
        and same(other["plan"]) == same(run["plan"])
        and other["plan"]["task"]["rounds"] >= run["plan"]["task"]["rounds"]
    ]
    return sorted(found, key=lambda other: other["plan"]["task"]["seed"])


def named(runs: dict[str, Row], *beginnings: str) -> dict[str, Row]:
    """The runs whose names begin like that."""
    return {name: run for name, run in sorted(runs.items()) if name.startswith(beginnings)}
