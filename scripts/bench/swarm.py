"""Measures the swarm: under faults, with a slow link, with late proposals, its overhead, and beside torchft's DiLoCo.

    python scripts/bench/swarm.py --out docs/results/swarm
    python scripts/bench/swarm.py --out docs/results/swarm --cases beside --peer-python .venv-torchft/bin/python
    python scripts/bench/swarm.py --out runs/swarm --cases faults --rounds 30 --stop-secs 10 --seeds 1

Every member is a process behind a link of a known speed (scape_gasloc/launch, for Linux with iproute2), and trains
straggler.py's Llama of 0.1 M parameters. Bytes are those that the interfaces count. The cases:

    faults      of four members one is killed and one is stopped for a while, and a fifth joins
    slow_link   one of four links has a tenth of the speed: the time to the loss of straggler.py's DiLoCo
    lateness    the loss with proposals that are mixed late, dropped, or waited for
    overhead    bytes and time of an exchange of a larger message, against the closed form and the link's speed
    beside      one member killed and one joining, in the swarm and in torchft; needs --peer-python

Writes swarm.json, the tables as swarm.md and tables.json, and swarm.png. A run that swarm.json has with the same settings is
kept, so an interrupted bench continues where it was.
"""

import dataclasses
import importlib.metadata
import json
import os
import pathlib
import shlex
import sys
import tempfile
from typing import Any

from rich.console import Console

from _scape_common.memory.heap import keep_heap
from scape_gasloc.commands import _cli
from scape_gasloc.launch.workers import Workers, stopped_by_hand
from scripts.bench._lib import common as bench
from scripts.bench._lib import revisions
from scripts.bench._lib.processes import ROOT, torchft_versions
from scripts.bench._swarm import report
from scripts.bench._swarm.plans import CASES, Plan
from scripts.bench._swarm.plans import Settings as Runs
from scripts.bench._swarm.run import HOSTS, carry_out


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Runs):
    """Cases of the swarm."""

    out: pathlib.Path
    """Folder for the results."""
    cases: tuple[str, ...] = dataclasses.field(default=(), metadata={"choices": CASES})
    """Cases to run; by default faults. With --only or a flag of another case, the default is all (beside only with
    --peer-python). Other results in the folder are kept."""
    peer_python: pathlib.Path | None = None
    """Python of an environment that has the packages of scripts/bench/_race/torchft.txt."""
    only: str = ""
    """Of these cases, only the runs whose names contain this."""
    again: bool = False
    """Measure the chosen runs again, even if they are kept."""


def _default_cases(settings: Settings) -> list[str]:
    flags = ("only", "peer_python", "peer_step_ms", "stretch", "speeds", "entries")
    if all(getattr(settings, flag) == getattr(Settings, flag) for flag in flags):
        return ["faults"]
    return [name for name in CASES if name != "beside" or settings.peer_python]


def check(settings: Settings) -> None:
    """Raises ValueError for settings with which there is no run."""
    if unknown := [name for name in settings.cases if name not in CASES]:
        raise ValueError(f"cases must be among {', '.join(CASES)}, got {', '.join(unknown)}.")
    for name in (field.name for field in dataclasses.fields(Runs)):
        value = getattr(settings, name)
        if min(value if isinstance(value, tuple) else [value], default=0) <= 0:
            raise ValueError(f"--{name.replace('_', '-')} must be above 0, got {value}.")
    if settings.rounds < 20:
        raise ValueError(
            f"--rounds must be at least 20, got {settings.rounds}: faults need rounds between them."
        )


def plans_of(settings: Settings) -> list[Plan]:
    """Returns the chosen runs, each once."""
    check(settings)
    cases = settings.cases or _default_cases(settings)
    plans = {plan.name: plan for name in cases for plan in CASES[name](settings)}
    if not (chosen := [plan for name, plan in plans.items() if settings.only in name]):
        raise ValueError(f"--only must be part of a run's name, got {settings.only!r}: {'; '.join(plans)}.")
    return chosen


def versions(plan: Plan, peer_python: pathlib.Path | None = None) -> dict[str, str]:
    """Of the packages that a run depends on most."""
    if plan.system != "torchft":
        names = ["jax"] if plan.system == "undisturbed" else ["jax", "eclipse-zenoh"]
        return {name: importlib.metadata.version(name) for name in names}
    return torchft_versions(peer_python)


def stored(path: pathlib.Path) -> dict[str, Any]:
    """Reads swarm.json, and upgrades legacy plans, which have one bandwidth for all four links."""
    result = json.loads(path.read_text()) if path.exists() else {"runs": {}}
    for run in result["runs"].values():
        if "mbit" in (plan := run["plan"]):
            plan.update(links=[plan.pop("mbit")] * 4, options={}, stretch=1.0)
    return result


def _methods(plan: dict[str, Any]) -> set[str]:
    payload = plan["options"].get("outer", {}).get("payload_dtype", "float32")
    return set() if plan["system"] == "torchft" else revisions.of_rounds("gasloc", payload)


def start_hosts(cache: str) -> Workers:
    environment = {
        "JAX_PLATFORMS": "cpu",
        "JAX_COMPILATION_CACHE_DIR": os.environ.get("JAX_COMPILATION_CACHE_DIR", cache),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "PYTHONPATH": str(ROOT),  # the peer's environment does not have this project
    }
    return Workers(
        bench.shaped(HOSTS), [sys.executable, "-m", "scripts.bench._swarm.host"], environment=environment
    )


def main(settings: Settings) -> dict[str, Any]:
    keep_heap()
    path, console = settings.out / "swarm.json", Console()
    result = stored(path)
    wanted = [
        (plan, versions(plan, settings.peer_python))
        for plan in plans_of(settings)
        if settings.again
        or result["runs"].get(plan.name, {}).get("plan") != plan.stored()
        or not revisions.is_reusable(result["runs"][plan.name], _methods(plan.stored()), path)
    ]
    command = f"python scripts/bench/swarm.py {shlex.join(sys.argv[1:])}"
    if settings.peer_python:  # where it lies is a matter of this machine
        command = command.replace(str(settings.peer_python), "PEER_PYTHON")
    made_by = bench.provenance("bench/swarm") | {"cores": len(os.sched_getaffinity(0)), "command": command}
    with tempfile.TemporaryDirectory() as cache, start_hosts(cache) as hosts:
        for plan, packages in wanted:
            with tempfile.TemporaryDirectory() as folder:
                run = carry_out(hosts, plan, pathlib.Path(folder), settings.peer_python)
            result = stored(path)  # another case may have run meanwhile, on another core
            result["runs"][plan.name] = {"plan": plan.stored(), "versions": packages, **made_by, **run}
            result["runs"][plan.name] |= revisions.stamp(_methods(plan.stored()))
            bench.save(path, result)
            console.print(report.line(result["runs"][plan.name]), soft_wrap=True)
    bench.save(path.with_name("tables.json"), report.tables(result), indent=1)
    bench.write_report(path, result, report, console)
    return result


if __name__ == "__main__":
    with stopped_by_hand():
        _cli.run(main, Settings, __doc__)
