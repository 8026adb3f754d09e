"""Measures the swarm under faults: of four members one is killed and one is stopped for a while, and a fifth joins.

    python scripts/bench/swarm.py --out docs/results/swarm
    python scripts/bench/swarm.py --out runs/swarm --rounds 30 --stop-secs 10 --seeds 1

Every member is a process behind a link of a known speed (scape_gasloc/launch, for Linux with iproute2), and trains
straggler.py's Llama of 0.1 M parameters. Bytes are those that the interfaces count. Undisturbed runs give the loss to
compare with.

Writes swarm.json, the tables as swarm.md and tables.json, and swarm.png. A run that swarm.json has with the same settings is
kept, so an interrupted bench continues where it was.
"""

import dataclasses
import importlib.metadata
import json
import os
import pathlib
import sys
import tempfile
from typing import Any

from rich.console import Console

from pallas_kernels.workers._memory.heap import keep_heap
from scape_gasloc.commands import _command
from scape_gasloc.launch.workers import Workers, stopped_by_hand
from scripts.bench._lib import common as bench
from scripts.bench._lib.processes import ROOT
from scripts.bench._swarm import report
from scripts.bench._swarm.plans import Plan, faults
from scripts.bench._swarm.plans import Settings as Runs
from scripts.bench._swarm.run import HOSTS, carry_out


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Runs):
    """A swarm under faults."""

    out: pathlib.Path
    """Folder for the results."""
    again: bool = False
    """Measure the runs again, even if they are kept."""


def check(settings: Settings) -> None:
    """Raises ValueError for settings with which there is no run."""
    for name in (field.name for field in dataclasses.fields(Runs)):
        if (value := getattr(settings, name)) <= 0:
            raise ValueError(f"--{name.replace('_', '-')} must be above 0, got {value}.")
    if settings.rounds < 20:
        raise ValueError(
            f"--rounds must be at least 20, got {settings.rounds}: faults need rounds between them."
        )


def versions(plan: Plan) -> dict[str, str]:
    """Of the packages that a run depends on most."""
    names = ["jax"] if plan.system == "undisturbed" else ["jax", "eclipse-zenoh"]
    return {name: importlib.metadata.version(name) for name in names}


def start_hosts(cache: str) -> Workers:
    environment = {
        "JAX_PLATFORMS": "cpu",
        "JAX_COMPILATION_CACHE_DIR": os.environ.get("JAX_COMPILATION_CACHE_DIR", cache),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "PYTHONPATH": str(ROOT),
    }
    return Workers(
        bench.shaped(HOSTS), [sys.executable, "-m", "scripts.bench._swarm.host"], environment=environment
    )


def main(settings: Settings) -> dict[str, Any]:
    check(settings)
    keep_heap()
    path, console = settings.out / "swarm.json", Console()
    result = json.loads(path.read_text()) if path.exists() else {"runs": {}}
    wanted = [
        plan
        for plan in faults(settings)
        if settings.again or result["runs"].get(plan.name, {}).get("plan") != plan.stored()
    ]
    made_by = bench.provenance("bench/swarm") | {"cores": len(os.sched_getaffinity(0))}
    with tempfile.TemporaryDirectory() as cache, start_hosts(cache) as hosts:
        for plan in wanted:
            with tempfile.TemporaryDirectory() as folder:
                run = carry_out(hosts, plan, pathlib.Path(folder))
            result["runs"][plan.name] = {"plan": plan.stored(), "versions": versions(plan), **made_by, **run}
            bench.save(path, result)
            console.print(report.line(result["runs"][plan.name]), soft_wrap=True)
    bench.save(path.with_name("tables.json"), report.tables(result), indent=1)
    bench.write_report(path, result, report, console)
    return result


if __name__ == "__main__":
    with stopped_by_hand():
        _command.run(main, Settings, __doc__)
