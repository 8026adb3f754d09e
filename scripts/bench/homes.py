"""Trainers in a swarm, each in a home behind a router, with a round trip of 100 ms and 1 % of the packets lost.

    python scripts/bench/homes.py --out runs/homes
    python scripts/bench/homes.py --out runs/homes --cases relay

    split          ada's router forwards a port, bob and cyd join her, and cyd is cut off for a while
    closed ports   bob and cyd listen too, but their routers forward nothing
    relay          ada and bob meet at `scape-gasloc swarm --relay` on a third machine
    shared link    three join ada, whose upload takes two thirds of a round for one proposal
    fixed pace     the same with `--swarm.adapt False`
    int4 split     split, with `--outer.payload_dtype int4`
    int4 relay     relay, likewise
    int4 traffic   bob joins ada, no packet is lost, and their routers count what ten synchronous rounds upload
    int8 traffic   the same in int8

The homes are network namespaces of this machine, which need iproute2 and nftables. homes.json has a row for each member, and
the folder work has their runs and what they printed.
"""

import contextlib
import dataclasses
import functools
import os
import pathlib
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from scape_gasloc import _json, models
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _cli
from scape_gasloc.config._swarm_section import PASSWORD_VARIABLE
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.report import SUMMARY_FILE, metrics
from scripts.bench._lib.common import provenance, save
from scripts.bench._lib.processes import last_step
from scripts.bench._lib.study import Row, markdown
from scripts.bench._swarm.chaos import LOCAL_STEPS, arguments
from scripts.bench._swarm.homes import PORT, Homes, enter_namespaces

ROUND_TRIP_SECS, LOSS = 0.1, 0.01
LISTEN = f"--swarm.listen=0.0.0.0:{PORT}"
_LONGEST_SECS = 900.0


class Friends:
    """The processes of one case, which are killed at the end of `stack`."""

    def __init__(
        self, work: pathlib.Path, stack: contextlib.ExitStack, names: tuple[str, ...], loss: float = LOSS
    ):
        self.homes = stack.enter_context(Homes(names, names[:1], ROUND_TRIP_SECS, loss))
        self.join = f"--swarm.join={self.homes.address(names[0])}:{PORT}"
        self._work, self._stack = work, stack
        self._environment = os.environ | {
            PASSWORD_VARIABLE: secrets.token_urlsafe(),
            "JAX_COMPILATION_CACHE_DIR": str(work.parent / "compiled"),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }
        self._members: dict[str, subprocess.Popen] = {}
        self._traffic: dict[str, Row] = {}

    def start(self, name: str, *words: str) -> subprocess.Popen:
        with (self._work / f"{name}.txt").open("w") as output:
            command = [*self.homes.at(name), sys.executable, "-m", "scape_gasloc", *words]
            process = subprocess.Popen(
                command, env=self._environment, stdout=output, stderr=subprocess.STDOUT
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def train(self, flags: dict[str, list[str]], rounds: int, round_secs: float, *more: str) -> None:
        """Starts the members, each with flags of its own."""
        common = [*arguments(rounds * LOCAL_STEPS, 0), f"--log.every={LOCAL_STEPS}", "--checkpoint.every=0"]
        common += [f"--swarm.round_secs={round_secs}", f"--swarm.wait_for={len(flags)}"]
        common += ["--swarm.join_secs=120"]
        for name, own in flags.items():
            folder = f"--run.folder={self._work / name}"
            self._members[name] = self.start(
                name, "train", *common, *more, *own, folder, f"--swarm.name={name}"
            )

    def told(self, name: str) -> str:
        return (self._work / f"{name}.txt").read_text()

    def step_of(self, name: str) -> int:
        return last_step(self._work / name)

    def wait_until(self, is_so: Callable[[], Any]) -> None:
        until = time.monotonic() + _LONGEST_SECS
        while not is_so():
            failed = [name for name, process in self._members.items() if process.poll()]
            if failed or time.monotonic() > until:
                name = (failed or list(self._members))[0]
                raise RuntimeError(
                    f"{name} did not train to the end, and printed:\n{self.told(name)[-3000:]}"
                )
            time.sleep(0.2)

    def _measure_traffic(self, first: int, last: int) -> None:
        """Adds to each member's row what it uploads between the ends of two synchronous rounds."""

        def counters_after(rounds: int) -> dict[str, int]:
            self.wait_until(lambda: min(map(self.step_of, self._members)) >= rounds * LOCAL_STEPS)
            return {name: self.homes.uploaded_bytes(name) for name in self._members}

        before, after = counters_after(first), counters_after(last)
        for name in self._members:
            parameters = models.num_params(runs.load_config(self._work / name).model.build())
            bits = 8 * (after[name] - before[name]) / (last - first) / parameters
            self._traffic[name] = {"parameters": parameters, "bits per parameter and round": round(bits, 3)}

    def rows(self) -> list[Row]:
        """Waits for the end."""
        self.wait_until(lambda: all(process.poll() == 0 for process in self._members.values()))
        return [self._row(name) | self._traffic.get(name, {}) for name in self._members]

    def _row(self, name: str) -> Row:
        first, *lines = [x for x in metrics.read(self._work / name) if "local_steps" in x]
        secs = sum(x["local_secs"][0] + x["exchange_secs"][0] for x in lines)
        summary = _json.loads((self._work / name / SUMMARY_FILE).read_text())
        fates = {
            fate: lines[-1][f"proposals_{fate.replace(' ', '_')}"] for fate in ("on time", "late", "missed")
        }
        return {
            "member": name,
            **fates,
            "steps a second": round(sum(x["local_steps"][0] for x in lines) / secs, 2),
            "first loss": round(first["loss"], 3),
            "last validation loss": round(summary["validation_loss"], 4),
        }


def split(work: pathlib.Path, stack: contextlib.ExitStack, *more: str) -> Friends:
    friends = Friends(work, stack, ("ada", "bob", "cyd"))
    friends.train({"ada": [LISTEN], "bob": [friends.join], "cyd": [friends.join]}, 40, 2.0, *more)
    friends.wait_until(lambda: friends.step_of("cyd") >= 5 * LOCAL_STEPS)
    friends.homes.cut_off = {"cyd"}
    friends.wait_until(lambda: "cyd is gone" in friends.told("ada") and "ada is gone" in friends.told("cyd"))
    time.sleep(15)
    friends.homes.cut_off = set()
    return friends


def closed_ports(work: pathlib.Path, stack: contextlib.ExitStack) -> Friends:
    friends = Friends(work, stack, ("ada", "bob", "cyd"))
    friends.train({"ada": [LISTEN], "bob": [LISTEN, friends.join], "cyd": [LISTEN, friends.join]}, 25, 2.0)
    return friends


def relay(work: pathlib.Path, stack: contextlib.ExitStack, *more: str) -> Friends:
    friends = Friends(work, stack, ("server", "ada", "bob"))
    friends.start("server", "swarm", f"0.0.0.0:{PORT}", "--relay")
    friends.train({"ada": [friends.join], "bob": [friends.join]}, 10, 2.0, *more)
    return friends


def shared_link(work: pathlib.Path, stack: contextlib.ExitStack, *more: str) -> Friends:
    friends = Friends(work, stack, names := ("ada", "bob", "cyd", "dan"))
    friends.homes.limit_upload("ada", 1.9e6)  # for proposals of 0.86 MB
    flags = {"ada": [LISTEN]} | {name: [friends.join] for name in names[1:]}
    friends.train(flags, 20, 6.0, "--model.width=128", *more)
    return friends


def fixed_pace(work: pathlib.Path, stack: contextlib.ExitStack) -> Friends:
    return shared_link(work, stack, "--swarm.adapt=False")


def _traffic(work: pathlib.Path, stack: contextlib.ExitStack, dtype: str) -> Friends:
    friends = Friends(work, stack, ("ada", "bob"), loss=0.0)
    flags = "--model.width=256 --model.ff_width=704 --data.global_batch=1 --swarm.wait_secs=60 --swarm.adapt=False"
    friends.train(
        {"ada": [LISTEN], "bob": [friends.join]}, 14, 2.0, *flags.split(), f"--outer.payload_dtype={dtype}"
    )
    friends._measure_traffic(3, 13)
    return friends


CASES: dict[str, Callable[..., Friends]] = {
    case.__name__.replace("_", " "): case for case in (split, closed_ports, relay, shared_link, fixed_pace)
}
CASES |= {
    "int4 split": lambda work, stack: split(work, stack, "--outer.payload_dtype=int4"),
    "int4 relay": lambda work, stack: relay(work, stack, "--outer.payload_dtype=int4"),
    "int4 traffic": functools.partial(_traffic, dtype="int4"),
    "int8 traffic": functools.partial(_traffic, dtype="int8"),
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """Swarms between homes."""

    out: pathlib.Path
    """Folder for homes.json, in which the cases that are not run stay."""
    cases: tuple[str, ...] = tuple(CASES)
    """Cases to run."""


def main(settings: Settings) -> None:
    if unknown := [case for case in settings.cases if case not in CASES]:
        raise ValueError(f"cases must be among {', '.join(map(repr, CASES))}, got {unknown[0]!r}.")
    enter_namespaces()
    prepare_stdlib()
    path = settings.out / "homes.json"
    for case in settings.cases:
        work = settings.out.absolute() / "work" / case.replace(" ", "-")
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir(parents=True)
        with contextlib.ExitStack() as stack:
            rows = CASES[case](work, stack).rows()
        earlier = _json.loads(path.read_text()) if path.exists() else {}
        save(path, earlier | {case: provenance("bench/homes") | {"members": rows}}, indent=1)
        print(f"\n{case}\n\n{markdown(rows)}", flush=True)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
