"""Carries out one run of swarm.py: starts its members behind their links, disturbs them, and collects what they recorded."""

import pathlib
import secrets
import signal
import sys
import time
from collections.abc import Callable

import numpy as np

from scape_gasloc.launch._links import address
from scape_gasloc.launch.workers import Workers
from scripts.bench._lib.processes import POLL_SECS
from scripts.bench._swarm import model
from scripts.bench._swarm.plans import Event, Plan
from scripts.bench._swarm.task import WORKERS, Member, Row

HOSTS = WORKERS + 1
STANDSTILL_SECS = 300.0


class Run:
    """The processes of a plan; a context manager, which kills them."""

    def __init__(self, hosts: Workers, plan: Plan, folder: pathlib.Path):
        self.hosts, self.plan, self.folder = hosts, plan, folder
        self.password = secrets.token_urlsafe()
        self.members = [self._member(number) for number in range(HOSTS)]
        self.running: set[int] = set()
        self.happened: list[Row] = []

    def _member(self, number: int) -> Member:
        is_first = number < WORKERS
        disturbed = {event.member for event in self.plan.events if event.kind in ("kill", "stop")}
        through = 0 if is_first else min(set(range(WORKERS)) - disturbed)
        return Member(
            task=self.plan.task,
            folder=self.folder,
            number=number,
            address=address(number),
            join=None if number == through else address(through),
            wait_for=WORKERS if is_first else 1,
            password=self.password,
        )

    def start(self) -> None:
        """Loads all members, also one that joins later, so that no import takes the cores while the others train."""
        self.hosts.cluster.set_bandwidth(self.plan.mbit * 1e6)
        for member in self.members:
            np.save(member.file("tokens.npy"), model.text(self.plan.task, member.number))
            command = [sys.executable, "-m", "scripts.bench._swarm.member", member.argument()]
            self._start(member.number, command)
            self._wait(member.file("ready").exists)  # the next one finds its programs in the cache
        for member in self.members[:WORKERS]:
            member.file("go").touch()

    def disturb(self) -> None:
        """Lets the events happen, and returns when all members that live have ended their last round."""
        waiting, stopped = list(self.plan.events), dict[int, float]()

        def is_over() -> bool:
            now = time.monotonic()
            for number in [number for number, until in stopped.items() if until <= now]:
                del stopped[number]
                self._signal(number, signal.SIGCONT, "continue")
            if waiting and self._is_due(event := waiting[0], now):
                self._strike(waiting.pop(0))
                if event.kind == "stop":
                    stopped[event.member] = now + event.value
            started = [m for m in self.members if m.number in self.running and m.file("go").exists()]
            return not waiting and all(member.file("done").exists() for member in started)

        self._wait(is_over)

    def _is_due(self, event: Event, now: float) -> bool:
        ends = [row["end"] for m in self.members for row in m.rows() if row["round"] >= event.round]
        return bool(ends) and now >= min(ends) + self.plan.task.round_secs / 2

    def _strike(self, event: Event) -> None:
        if event.kind == "kill":
            self._signal(event.member, signal.SIGKILL, "kill")
            self.running.remove(event.member)
        elif event.kind == "stop":
            self._signal(event.member, signal.SIGSTOP, "stop")
        else:
            self.members[event.member].file("go").touch()
            self.happened.append({"kind": "join", "member": event.member, "at": time.monotonic()})

    def _signal(self, host: int, number: int, kind: str) -> None:
        self.happened.append({"kind": kind, "member": host, "at": time.monotonic()})
        self.hosts.ask(host=host, signal=int(number))

    def _start(self, host: int, command: list[str]) -> None:
        self.hosts.ask(host=host, start=command, output=str(self.folder / f"{host}.txt"))
        self.running.add(host)

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Raises RuntimeError if a process ends by itself, TimeoutError if no member writes for long."""
        began, checked = time.time(), 0.0
        while not condition():
            time.sleep(POLL_SECS)
            if time.time() < checked + 2.0:
                continue
            checked = time.time()
            for host, answer in enumerate(self.hosts.ask()):
                if host in self.running and answer["code"] is not None:
                    told = (self.folder / f"{host}.txt").read_text(errors="replace")[-3000:]
                    raise RuntimeError(f"{self.plan.name}: host {host} ended with {answer['code']}:\n{told}")
            if checked - max(began, self.folder.stat().st_mtime) > STANDSTILL_SECS:
                raise TimeoutError(f"{self.plan.name}: no member ended a round in {STANDSTILL_SECS:g} s.")

    def sent_bytes(self) -> np.ndarray:
        return np.array([answer["bytes"] for answer in self.hosts.ask()])

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, kind: type | None, *unused: object) -> None:
        if kind is None:  # otherwise the cluster is closed, and ends them
            for host in self.running:
                self.hosts.ask(host=host, signal=int(signal.SIGKILL))


def curve(run: Run, rows: list[list[Row]]) -> list[Row]:
    """The loss of the mean model when the last member has ended a round, as in straggler.py.

    The mean is over the latest parameters of all that train. A member that was stopped counts again after a whole round, and
    one that joins after its first.
    """

    def counts(number: int, row: Row, at: float) -> bool:
        return row["end"] <= at and not any(
            event["member"] == number
            and event["at"] <= at
            and (event["kind"] == "kill" or row["start"] < event["at"])
            for event in run.happened
            if event["kind"] != "join"
        )

    points, rounds = [], run.plan.task.rounds
    for done in sorted({*range(run.plan.every, rounds, run.plan.every), rounds}):
        ends = [
            r["end"]
            for n, own in enumerate(rows)
            for r in own
            if r["round"] == done and counts(n, r, r["end"])
        ]
        if not ends:
            continue
        at = max(ends)
        latest = [[row["round"] for row in own if counts(n, row, at)][-1:] for n, own in enumerate(rows)]
        vectors = [member.params(last[0]) for member, last in zip(run.members, latest, strict=True) if last]
        steps = sum(row["steps"] for own in rows for row in own if row["end"] <= at)
        points.append({"round": done, "at": at, "steps": steps, "loss": model.loss(np.mean(vectors, 0))})
    return points


def carry_out(hosts: Workers, plan: Plan, folder: pathlib.Path) -> Row:
    """Returns each member's rounds, the events, the loss curve and each host's bytes. Times count from the first step."""
    if plan.system == "undisturbed":
        return {"curve": model.undisturbed(plan.task, plan.every)}
    with Run(hosts, plan, folder) as run:
        before = run.sent_bytes()
        run.start()
        run.disturb()
        sent = run.sent_bytes() - before
    rows = [member.rows() for member in run.members]
    points = curve(run, rows)
    start = min(own[0]["start"] for own in rows if own)

    def timed(items: list[Row]) -> list[Row]:
        times = ("start", "stepped", "end", "at")
        return [item | {key: round(item[key] - start, 4) for key in times if key in item} for item in items]

    return {
        "members": [timed(own) for own in rows],
        "events": timed(run.happened),
        "curve": timed(points),
        "sent_bytes": sent.tolist(),
    }
