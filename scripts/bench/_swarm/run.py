"""Carries out one run of swarm.py: starts its members behind their links, disturbs them, and collects what they recorded."""

import dataclasses
import pathlib
import secrets
import signal
import sys
import time
from collections.abc import Callable

import numpy as np

from scape_gasloc.launch._network_namespaces import address
from scape_gasloc.launch.workers import Workers
from scripts.bench._lib.processes import POLL_SECS
from scripts.bench._links.straggler_worker import model as config
from scripts.bench._swarm import model
from scripts.bench._swarm.plans import Event, Plan
from scripts.bench._swarm.task import Member, Row

HOSTS = 6
LIGHTHOUSE = HOSTS - 1  # torchft's server has a machine of its own, which never fails
LIGHTHOUSE_PORT = 29510
STANDSTILL_SECS = 300.0


class Run:
    """The processes of a plan; a context manager, which kills them."""

    def __init__(self, hosts: Workers, plan: Plan, folder: pathlib.Path, python: pathlib.Path | None):
        self.hosts, self.plan, self.folder = hosts, plan, folder
        self.is_peer = plan.system == "torchft"
        self.python = str(python) if self.is_peer else sys.executable
        self.first, self.password = len(plan.links), secrets.token_urlsafe()
        self.members = [
            self._member(n) for n in range(self.first + sum(e.kind == "join" for e in plan.events))
        ]
        self.running: set[int] = set()
        self.happened: list[Row] = []

    def _member(self, number: int) -> Member:
        is_first = number < self.first
        disturbed = {event.member for event in self.plan.events if event.kind in ("kill", "stop")}
        through = 0 if is_first else min(set(range(self.first)) - disturbed)
        join = None if number == through else address(through)
        return Member(
            task=self.plan.task,
            folder=self.folder,
            number=number,
            address=address(number),
            join=f"{address(LIGHTHOUSE)}:{LIGHTHOUSE_PORT}" if self.is_peer else join,
            wait_for=self.first if is_first else 1,
            options=self.plan.options | {"model": dataclasses.asdict(config()), "password": self.password},
        )

    def start(self) -> None:
        """Loads all members, also one that joins later, so that no import takes the cores while the others train."""
        self.hosts.cluster.set_bandwidth(self.plan.links[0] * 1e6)
        for number, mbit in enumerate(self.plan.links):
            self.hosts.cluster.set_bandwidth(mbit * 1e6, number)
        np.savez(self.folder / "weights.npz", **model.weights(self.plan.task.seed))
        if self.is_peer:
            flags = [f"--{name}={value}" for name, value in self.plan.options["lighthouse"].items()]
            program = str(pathlib.Path(self.python).with_name("torchft_lighthouse"))
            bind = f"--bind={address(LIGHTHOUSE)}:{LIGHTHOUSE_PORT}"
            self._start(LIGHTHOUSE, [program, bind, "--min_replicas=1", *flags])
        module = "scripts.bench._swarm.torchft_member" if self.is_peer else "scripts.bench._swarm.member"
        for member in self.members:
            np.save(member.file("tokens.npy"), model.text(self.plan.task, member.number))
            self._start(member.number, [self.python, "-m", module, member.argument()])
            self._wait(member.file("ready").exists)  # the next one finds its programs in the cache
        for member in self.members[: self.first]:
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
        elif event.kind == "join":
            self.members[event.member].file("go").touch()
            self.happened.append({"kind": "join", "member": event.member, "at": time.monotonic()})
        else:
            self.hosts.cluster.set_bandwidth(event.value * 1e6)
            self.happened.append({"kind": "links", "mbit": event.value, "at": time.monotonic()})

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
            event.get("member") == number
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
        mean = np.mean(vectors, 0)
        points.append(
            {
                "round": done,
                "at": at,
                "steps": sum(row["steps"] for own in rows for row in own if row["end"] <= at),
                "loss": model.loss(mean),
                "distance": float(np.linalg.norm(vectors - mean) / np.sqrt(len(vectors))),
            }
        )
    return points


def carry_out(hosts: Workers, plan: Plan, folder: pathlib.Path, python: pathlib.Path | None) -> Row:
    """Returns each member's rounds, the events, the loss curve and each host's bytes. Times count from the first step."""
    if plan.system == "undisturbed":
        return {"curve": model.undisturbed(plan.task, len(plan.links), plan.every)}
    with Run(hosts, plan, folder, python) as run:
        before = run.sent_bytes()
        run.start()
        run.disturb()
        sent = run.sent_bytes() - before
    rows = [member.rows() for member in run.members]
    points = curve(run, rows) if plan.every else []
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
