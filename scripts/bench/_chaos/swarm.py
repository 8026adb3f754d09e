"""chaos.py for a swarm: four trainers behind shaped links are struck one after the other, and the others must go on."""

import dataclasses
import json
import math
import os
import pathlib
import random
import re
import secrets
import shutil
import signal
import sys
import time
from collections.abc import Callable
from typing import Any

from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.launch._network_namespaces import address
from scape_gasloc.report import SUMMARY_FILE, metrics
from scape_gasloc.swarm.settings import PASSWORD_VARIABLE
from scripts.bench._chaos.settings import Settings
from scripts.bench._lib.common import make_links
from scripts.bench._lib.processes import POLL_SECS, ROOT, Group, cache_variables
from scripts.bench._lib.tables import Row
from scripts.bench._lib.workers import Workers

# Mistyped settings that are each member's own choice.
MISTAKES = {
    "diverge": ("--optimizer.embedding_factor=1e6", "--optimizer.weight_decay=0"),
    "collapse": ("--optimizer.weight_decay=1000",),
    "stall": ("--optimizer.eps=1e8", "--optimizer.weight_decay=0"),
}
KINDS = ("kill", "stop", "join", "leave", "slow link", "full disk", "another model", *MISTAKES)
MEMBERS, GUEST, STRANGER, BROKEN = 4, 4, 5, 6  # the last three are hosts
VISITORS = {"join": GUEST, "another model": STRANGER} | dict.fromkeys(MISTAKES, BROKEN)
LOCAL_STEPS, ROWS, ROUND_SECS = 10, 8, 2.0
MBIT, SLOW_MBIT = 10.0, 0.5  # a proposal takes 0.1 s, or more than a round
CODES = {"kill": -signal.SIGKILL, "leave": 143, "join": 143, "full disk": 74, "another model": 2}
CODES |= {"diverge": 2, "collapse": 2, "stall": 143}
# Runs the trainer, and gives it a full disk at SIGUSR1: in the launcher's namespaces its pid is not known here.
_TRAINER = (
    "import resource, runpy, signal, sys; "
    "signal.signal(signal.SIGUSR1, lambda *_: resource.setrlimit(resource.RLIMIT_FSIZE, (8192, 8192))); "
    "sys.argv.pop(0); runpy.run_path(sys.argv[0], run_name='__main__')"
)
_MESSAGES = {  # to a visitor
    "join": "took the model of",
    "another model": "model.width is 64 here and 32 there",
    **dict.fromkeys(("diverge", "collapse"), "It leaves, and the others train on"),
    "stall": "steps hardly change its model",
}
_SETTLED_ROUNDS = 3  # after which a member that came back counts as one of the others


def member_flags(steps: int, seed: int, workers: int = 1) -> list[str]:
    """Returns the flags of scripts/pretrain.py that a member and an undisturbed run have in common."""
    changes: dict[str, Row] = {
        # A member of one device has nothing to compare, and would compile that anew after each start.
        "run": {"steps": steps, "seed": seed, "compare_every": 0},
        "mesh": {"worker": workers, "data": 1},
        "data": {"global_batch": ROWS * workers},
        "optimizer": {"name": "adamw"},
        "outer": {"name": "gasloc", "local_steps": LOCAL_STEPS, "momentum": 0.9, "evaluate_workers": False},
        "schedule": {"learning_rate": 1e-3, "end_learning_rate": 1e-4},
        "eval": {"every": 0, "final_batches": 256 // workers},
        "log": {"telemetry": False, "tensorboard": False},
    }
    flags = [f"--{a}.{b}={x}" for a, section in changes.items() for b, x in section.items()]
    return ["--config=tiny", *flags]


@dataclasses.dataclass
class Host:
    """A machine, and what is known of its trainer.

    Attributes:
      fault: the one that it suffers now.
      sound_rounds: rounds since its start or its last fault.
    """

    number: int
    folder: pathlib.Path
    output: pathlib.Path | None = None  # None if nothing runs
    fault: Row | None = None
    sound_rounds: int = 0
    last: tuple[float, int] = (0.0, -1)  # time and step of its last line
    size: int = 0  # of its metrics
    resumed_from: int = 0

    def output_text(self) -> str:
        return "" if self.output is None else self.output.read_text(errors="replace")


class Chaos:
    """The swarm under faults.

    Attributes:
      faults: what struck, and whether it ended as documented.
      proposals: how many the sound members mixed, how many of these they limited, and how many of theirs were left out.
      bad_checkpoints: how often a sound member warned of one.
      rounds: of all members: host, seconds at its end, local steps, and for undisturbed ones "secs".
    """

    def __init__(self, hosts: Workers, work: pathlib.Path, rounds: int, seed: int, flags: tuple[str, ...]):
        self._workers, self._work, self._steps, self._seed = hosts, work, rounds * LOCAL_STEPS, seed
        self._hosts = [Host(n, work / f"member-{n}") for n in range(BROKEN + 1)]
        self._rng, self._began = random.Random(seed), time.monotonic()
        self._later: list[tuple[float, Callable[[], Any]]] = []
        self._flags = flags  # of all members
        self._step = 0  # of the swarm
        self.faults: list[Row] = []
        self.rounds: list[Row] = []
        self.proposals, self.bad_checkpoints = dict.fromkeys(("mixed", "limited", "refused"), 0), 0

    def run(self, faults: int, kinds: tuple[str, ...]) -> list[float]:
        """Strikes evenly over the run, and returns the members' last validation losses."""
        for host in self._hosts[:MEMBERS]:
            self._start(host, f"--swarm.wait_for={MEMBERS}")
        last_step = self._steps - round(60 / ROUND_SECS) * LOCAL_STEPS  # so that all are back for the end
        bag: list[str] = []
        while any(host.output for host in self._hosts) or self._later:
            if len(self.faults) < faults and last_step * len(self.faults) / faults < self._step <= last_step:
                bag = bag or self._rng.sample(kinds, len(kinds))  # all kinds are equally frequent
                for kind in bag:
                    if (host := self._victim(kind)) is not None:
                        bag.remove(kind)
                        self._strike(kind, host)
                        break
            # The number of polls depends on timing, so they do not draw from the faults' generator.
            self._watch(random.uniform(0.3, 0.7))
        summaries = [host.folder / SUMMARY_FILE for host in self._hosts[:MEMBERS]]
        return [json.loads(path.read_text())["validation_loss"] for path in summaries]

    def _victim(self, kind: str) -> Host | None:
        """Two members always stay undisturbed, so that there are others to watch."""
        if kind in VISITORS:
            host = self._hosts[VISITORS[kind]]
            return None if host.output else host
        sound = [x for x in self._hosts[:MEMBERS] if x.fault is None and x.sound_rounds >= _SETTLED_ROUNDS]
        return self._rng.choice(sound) if len(sound) > 2 else None

    def _strike(self, kind: str, host: Host) -> None:
        fault = {"kind": kind, "host": host.number, "at": self._now(), "as_documented": False}
        self.faults.append(fault)
        print(f"{len(self.faults)} {kind}, host {host.number}, step {self._step}", flush=True)
        host.fault, host.sound_rounds, cluster = fault, 0, self._workers.cluster
        secs = self._rng.uniform(5, 40)

        def back() -> None:
            fault["as_documented"] = host.sound_rounds > 0

        def over() -> None:
            host.fault, host.sound_rounds = None, 0
            self._when(lambda: host.sound_rounds > 0 or host.output is None, back)

        if kind == "stop":
            self._signal(host, signal.SIGSTOP)
            self._after(secs, lambda: self._signal(host, signal.SIGCONT), over)
        elif kind == "slow link":
            cluster.set_bandwidth(SLOW_MBIT * 1e6, host.number)
            self._after(secs, lambda: cluster.set_bandwidth(MBIT * 1e6, host.number), over)
        elif kind in VISITORS:
            shutil.rmtree(host.folder, ignore_errors=True)
            self._start(host, *(["--model.width=64"] if kind == "another model" else MISTAKES.get(kind, ())))
        else:
            self._signal(host, {"kill": signal.SIGKILL, "leave": signal.SIGTERM}.get(kind, signal.SIGUSR1))

    def _watch(self, secs: float) -> None:
        """Reads the members' lines as they appear, and then sees to those that have ended."""
        until = time.monotonic() + secs
        while time.monotonic() < until:
            for host in self._hosts:
                self._read(host)
            time.sleep(POLL_SECS)
        due = [action for at, action in self._later if at <= until]
        self._later = [(at, action) for at, action in self._later if at > until]
        for action in due:
            action()
        for host, answer in zip(self._hosts, self._workers.ask(), strict=True):
            if host.output is not None and answer["code"] is not None:
                self._handle_exit(host, answer["code"])
        if self._now() - (self.rounds[-1]["at"] if self.rounds else 0.0) > 600:
            raise TimeoutError("no member has ended a round for ten minutes.")

    def _read(self, host: Host) -> None:
        path = host.folder / metrics.METRICS_FILE
        if host.output is None or not path.exists() or path.stat().st_size == host.size:
            return
        with path.open("rb") as file:
            host.size = file.seek(0, 2)
            file.seek(max(0, host.size - 20_000))
            records = [json.loads(line) for line in file.read().split(b"\n")[host.size > 20_000 : -1]]
        if "first step after" not in host.output_text()[:5000]:
            return  # These are lines of its earlier life, which it is cutting back.
        now = self._now()
        for record in records:
            if "local_steps" not in record or record["step"] <= host.last[1]:
                continue
            row = {"host": host.number, "at": now, "steps": record["local_steps"][0]}
            if host.fault is None and host.sound_rounds >= _SETTLED_ROUNDS:
                row["secs"] = round(now - host.last[0], 2)
            self.rounds.append(row)
            host.last, host.sound_rounds = (now, record["step"]), host.sound_rounds + 1
            self._step = max(self._step, record["step"])
            if host.fault and host.fault["kind"] in ("join", "stall") and host.sound_rounds == 10:
                self._signal(host, signal.SIGTERM)

    def _handle_exit(self, host: Host, code: int) -> None:
        fault, text, host.output = host.fault, host.output_text(), None
        if host.number <= GUEST:
            self._count(host, text)
        if code == 0 and (host.folder / SUMMARY_FILE).exists():  # the run is over
            if fault is not None and fault["kind"] == "join":
                fault["as_documented"] = True
            return
        if fault is None or code != CODES.get(fault["kind"]):
            raise RuntimeError(f"host {host.number} ended with {code} after {fault}:\n{text[-3000:]}")
        if host.number >= MEMBERS:
            host.fault, fault["as_documented"] = None, _MESSAGES[fault["kind"]] in text
            return
        fault["saved"] = max(finished_steps(host.folder), default=0)
        self._after(self._rng.uniform(0, 5), lambda: self._resume(host, fault))

    def _count(self, host: Host, text: str) -> None:
        """Adds one life of a sound member. It is told of each round that is left out, whoever found fault with it."""
        lines = [x for x in metrics.read(host.folder) if "local_steps" in x]
        before = [x for x in lines if x["step"] <= host.resumed_from][-1:]
        for sign, line in [*((1, x) for x in lines[-1:]), *((-1, x) for x in before)]:
            self.proposals["mixed"] += sign * (line["proposals_on_time"] + line["proposals_late"])
            self.proposals["limited"] += sign * line["proposals_limited"]
        self.proposals["refused"] += text.count("this member is left out of round")
        self.bad_checkpoints += text.count("WARNING: the training loss is")

    def _resume(self, host: Host, fault: Row) -> None:
        self._run(host, [f"--resume={host.folder}", "--swarm.wait_for=1"])
        host.last, host.resumed_from = (0.0, fault["saved"]), fault["saved"]

        def check() -> None:
            found = re.search(r"resuming from step (\d+)", host.output_text())
            fault["as_documented"] = (int(found[1]) if found else 0) == fault["saved"]
            host.fault, host.sound_rounds = None, 0

        self._when(lambda: "first step after" in host.output_text() or host.output is None, check)

    def _start(self, host: Host, *more: str) -> None:
        own = [f"--run.folder={host.folder}", f"--swarm.name=host{host.number}"]
        own += [f"--swarm.round_secs={ROUND_SECS}", f"--log.every={LOCAL_STEPS}"]
        own += [f"--checkpoint.every={5 * LOCAL_STEPS}"]
        at = [f"{address(number)}:7447" for number in range(BROKEN + 1)]
        network = ["--swarm.listen", at[host.number], "--swarm.join", *at[:MEMBERS]]
        self._run(host, [*member_flags(self._steps, self._seed), *own, *self._flags, *more, *network])
        host.last = (0.0, 0)

    def _run(self, host: Host, words: list[str]) -> None:
        host.output, host.sound_rounds = self._work / f"host-{host.number}-{len(self.faults)}.txt", 0
        command = [sys.executable, "-c", _TRAINER, str(ROOT / "scripts" / "pretrain.py"), *words]
        self._workers.ask(host=host.number, start=command, output=str(host.output))

    def _signal(self, host: Host, number: int) -> None:
        self._workers.ask(host=host.number, signal=int(number))

    def _after(self, secs: float, *actions: Callable[[], Any]) -> None:
        self._later += [(time.monotonic() + secs, action) for action in actions]

    def _when(self, is_so: Callable[[], bool], action: Callable[[], Any]) -> None:
        self._after(0.0, lambda: action() if is_so() else self._when(is_so, action))

    def _now(self) -> float:
        return round(time.monotonic() - self._began, 2)


def _undisturbed_loss(work: pathlib.Path, local_steps: int, seed: int) -> float:
    """Returns the last validation loss of an ordinary run whose four workers share so many local steps."""
    steps, folder = round(local_steps / MEMBERS / LOCAL_STEPS) * LOCAL_STEPS, work / f"undisturbed-{seed}"
    words = (*member_flags(steps, seed, MEMBERS), f"--run.folder={folder}", "--checkpoint.every=0")
    with Group(
        work, (*words, "--log.every=1000"), 1, os.environ | cache_variables(work / "compiled")
    ) as group:
        group.finish(600.0 + steps)
    return json.loads((folder / SUMMARY_FILE).read_text())["validation_loss"]


def run(settings: Settings) -> Row:
    """Runs the swarm, and undisturbed runs with as many tokens, of which the first has its seed."""
    minutes = 1 + 0.3 * settings.faults if settings.minutes == math.inf else settings.minutes
    if not minutes > 1:
        raise ValueError(f"minutes must be above 1, got {minutes}: the last one has no faults.")
    prepare_stdlib()
    environment = cache_variables(settings.work / "compiled") | {PASSWORD_VARIABLE: secrets.token_urlsafe()}
    command = [sys.executable, "-m", "scripts.bench._chaos.host_process"]
    with Workers(make_links(BROKEN + 1, bandwidth=MBIT * 1e6), command, environment=environment) as hosts:
        chaos = Chaos(
            hosts, settings.work, round(60 * minutes / ROUND_SECS), settings.seed, settings.arguments
        )
        losses = chaos.run(settings.faults, settings.kinds or KINDS)
    steps = sum(row["steps"] for row in chaos.rounds if row["host"] != BROKEN)
    return {
        "faults": chaos.faults,
        "longest_round_secs": max(row.get("secs", 0.0) for row in chaos.rounds),
        "proposals": chaos.proposals,
        "bad_checkpoints": chaos.bad_checkpoints,
        "losses": losses,
        "undisturbed": [_undisturbed_loss(settings.work, steps, settings.seed + i) for i in range(3)],
    }


def verdicts(result: Row) -> dict[str, bool]:
    """Returns each promise, and whether it was kept."""
    longest, proposals = result["longest_round_secs"], result["proposals"]
    loss, undisturbed = max(result["losses"]), result["undisturbed"][0]
    return {
        f"No undisturbed member's round took twice its time; the longest took {longest} s": longest
        <= 2 * ROUND_SECS,
        "All members ended with the same model": len(set(result["losses"])) == 1,
        "No sound member saved a checkpoint with a loss far above its best": not result["bad_checkpoints"],
        f"Under 1 in 1,000 sound proposals were refused: {proposals}": 1000 * proposals["refused"]
        < proposals["mixed"],
        f"The last loss, {loss:.4f}, is at most 0.03 above the undisturbed {undisturbed:.4f}": loss
        <= undisturbed + 0.03,
    }
