"""Carries out a plan: starts its members behind their links, disturbs them, and collects what they recorded."""

import pathlib
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Callable

import numpy as np

from scape_gasloc.config._swarm_section import PASSWORD_VARIABLE
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.launch.workers import Workers
from scripts.bench._lib.common import make_links
from scripts.bench._lib.processes import HOST_PROCESS, POLL_SECS, cache_variables
from scripts.bench._lib.tables import Row
from scripts.bench._swarm import model
from scripts.bench._swarm.task import Event, Member, Plan

_STANDSTILL_SECS = 300.0


class _Run:
    """The processes of a plan, and the events that have happened to them."""

    def __init__(self, hosts: Workers, plan: Plan, folder: pathlib.Path):
        self.hosts, self.plan, self.folder = hosts, plan, folder
        undisturbed = min(set(range(plan.members)) - {event.member for event in plan.events})
        self.members = [
            Member(plan, folder, n, 0 if n < len(plan.links) else undisturbed) for n in range(plan.members)
        ]
        self.running: set[int] = set()
        self.events: list[Row] = []

    def start(self) -> None:
        """Loads all members, also one that joins later, so that no import takes the cores while the others train."""
        joins_group = self.plan.system != "swarm"
        for member in self.members:
            command = [sys.executable, "-m", "scripts.bench._swarm.member", member.argument()]
            self.hosts.ask(
                host=member.number, start=command, output=str(member.file("txt")), joins_group=joins_group
            )
            self.running.add(member.number)
            if not joins_group:
                self._wait(member.file("ready").exists)  # the next one finds its programs in the cache
        self._wait(lambda: all(member.file("ready").exists() for member in self.members))
        for member in self.members[: len(self.plan.links)]:
            member.file("go").touch()

    def disturb(self) -> None:
        """Lets the events happen, and returns when all members that live have ended their last round."""
        waiting, stopped = list(self.plan.events), dict[int, float]()

        def is_over() -> bool:
            now = time.monotonic()
            for number in [number for number, until in stopped.items() if until <= now]:
                del stopped[number]
                self._strike("continue", number)
            if waiting and self._is_due(waiting[0], now):
                event = waiting.pop(0)
                self._strike(event.kind, event.member)
                if event.kind == "stop":
                    stopped[event.member] = now + event.secs
            return not waiting and all(self.members[number].file("done").exists() for number in self.running)

        self._wait(is_over)

    def _is_due(self, event: Event, now: float) -> bool:
        ends = [row["end"] for member in self.members for row in member.rows() if row["round"] >= event.round]
        return bool(ends) and now >= min(ends) + self.plan.round_secs / 2

    def _strike(self, kind: str, number: int) -> None:
        self.events.append({"kind": kind, "member": number, "at": time.monotonic()})
        if kind == "join":
            self.members[number].file("go").touch()
            return
        signals = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP, "continue": signal.SIGCONT}
        self.hosts.ask(host=number, signal=int(signals[kind]))
        if kind == "kill":
            self.running.remove(number)

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Raises RuntimeError if a process ends by itself, and TimeoutError if no member writes for long."""
        began, checked = time.time(), 0.0
        while not condition():
            time.sleep(POLL_SECS)
            if time.time() < checked + 2.0:
                continue
            checked = time.time()
            for member, answer in zip(self.members, self.hosts.ask(), strict=True):
                if member.number in self.running and answer["code"] is not None:
                    output = member.file("txt").read_text(errors="replace")[-3000:]
                    raise RuntimeError(f"member {member.number} ended with {answer['code']}:\n{output}")
            if checked - max(began, self.folder.stat().st_mtime) > _STANDSTILL_SECS:
                raise TimeoutError(f"no member ended a round in {_STANDSTILL_SECS:g} s.")


def _loss_curve(run: _Run, rows: list[list[Row]]) -> list[Row]:
    """Returns the loss of the mean model whenever the last member has ended one of every few rounds.

    The mean is over the latest parameters of all that train. A member that was stopped counts again after a whole round, and
    one that joins after its first.
    """

    def counts(number: int, row: Row, at: float) -> bool:
        faults = [x for x in run.events if x["member"] == number and x["kind"] != "join" and x["at"] <= at]
        return row["end"] <= at and not any(x["kind"] == "kill" or row["start"] < x["at"] for x in faults)

    points, plan = [], run.plan
    for done in sorted({*range(plan.every, plan.rounds, plan.every), plan.rounds}):
        ends = [
            x["end"]
            for n, own in enumerate(rows)
            for x in own
            if x["round"] == done and counts(n, x, x["end"])
        ]
        if not ends:
            continue
        at = max(ends)
        latest = [[row["round"] for row in own if counts(n, row, at)] for n, own in enumerate(rows)]
        mean = np.mean(
            [member.params(own[-1]) for member, own in zip(run.members, latest, strict=True) if own], 0
        )
        steps = sum(row["steps"] for own in rows for row in own if row["end"] <= at)
        points.append({"round": done, "at": at, "steps": steps, "loss": model.held_out_loss(mean)})
    return points


def carry_out(plan: Plan) -> Row:
    """Returns each member's rounds, the events and the loss curve. Times count from the first step."""
    prepare_stdlib()
    if plan.system == "undisturbed":
        return {"curve": model.train_undisturbed(plan)}
    cluster = make_links(plan.members, bandwidth=plan.links[0] * 1e6)
    for number, mbit in enumerate(plan.links):
        cluster.set_bandwidth(mbit * 1e6, number)
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        environment = cache_variables(folder / "compiled") | {PASSWORD_VARIABLE: secrets.token_urlsafe()}
        with Workers(cluster, HOST_PROCESS, environment=environment) as hosts:
            run = _Run(hosts, plan, folder)
            run.start()
            run.disturb()
        rows = [member.rows() for member in run.members]
        curve = _loss_curve(run, rows)
    start = min(own[0]["start"] for own in rows if own)

    def from_start(items: list[Row]) -> list[Row]:
        times = ("start", "stepped", "end", "at")
        return [item | {key: round(item[key] - start, 4) for key in times if key in item} for item in items]

    return {
        "members": [from_start(own) for own in rows],
        "events": from_start(run.events),
        "curve": from_start(curve),
    }


def idle_share(rows: list[Row]) -> float:
    """Returns the share of a member's time without local steps."""
    return 1 - sum(row["stepped"] - row["start"] for row in rows) / rows[-1]["end"]
