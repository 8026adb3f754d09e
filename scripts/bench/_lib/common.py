"""Helpers of the benches: files with results and their origin, and workers behind links of a known speed."""

import dataclasses
import os
import pathlib
import platform
import sys
import time
from typing import Any

from rich.console import Console

from scape_gasloc import _json
from scape_gasloc._files import replace_atomically
from scape_gasloc.launch import Cluster
from scape_gasloc.launch.workers import Workers
from scripts.bench._lib import revisions


def shaped(workers: int, **links: Any) -> Cluster:
    """A cluster with links of a known speed; raises SystemExit if this machine cannot make them."""
    cluster = Cluster(workers, **links)
    if not cluster.shaped:
        cluster.close()
        raise SystemExit(f"{cluster.note}\nWithout links of a known speed there is nothing to measure.")
    return cluster


def start(workers: int, module: str, task: Any, kind: type, console: Console, **options: Any) -> Workers:
    """Starts workers that run a module of scripts. Its command line has the settings in `task` that are fields of `kind`."""
    cluster = shaped(workers)
    console.print(f"{workers} workers, each on a link of its own, whose speed is set for each measurement")
    fields = [(field.name, getattr(task, field.name)) for field in dataclasses.fields(kind)]
    arguments = [word for name, value in fields for word in (f"--{name.replace('_', '-')}", str(value))]
    command = [sys.executable, "-m", f"scripts.{module}", *arguments]
    return Workers(cluster, command, environment={"JAX_PLATFORMS": "cpu"}, **options)


def provenance(script: str) -> dict[str, Any]:
    """Commit, versions, date and command, which every file with results contains."""
    return {
        "commit": revisions.COMMIT,
        "python": platform.python_version(),
        "kernel": platform.release(),
        "cores": os.cpu_count(),
        "date": time.strftime("%Y-%m-%d"),
        "command": " ".join([f"python scripts/{script}.py", *sys.argv[1:]]),
    }


def commands(items: list[dict[str, Any]]) -> str:
    """Lists the commands that made these results, each once with its date, as Markdown."""
    distinct = dict.fromkeys((item["date"], item["command"]) for item in items)
    return "\n".join(f"    {command}    # {date}" for date, command in sorted(distinct)) + "\n"


def kept(path: pathlib.Path, settings: dict[str, Any], items: str) -> dict[str, Any]:
    """Reads earlier results, which must have the same settings; an empty list of `items` if there is no file."""
    if not path.exists():
        return {"settings": settings, items: []}
    result = _json.loads(path.read_text())
    if result["settings"] != settings:
        raise SystemExit(f"{path} holds {items} of other settings: {result['settings']}. Use another --out.")
    return result


def save(path: pathlib.Path, result: dict[str, Any], indent: int | None = None) -> None:
    """Writes results as JSON, and makes the folder if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replace_atomically(path) as file:
        file.write((_json.dumps(result, indent=indent) + "\n").encode())


def write_report(
    path: pathlib.Path, result: dict[str, Any], report: Any, console: Console, indent: int | None = None
) -> None:
    """Writes results with the table and picture that the module `report` makes of them, and prints the table."""
    save(path, result, indent)
    text = report.markdown(result)
    path.with_suffix(".md").write_text(text)
    report.picture(result).savefig(path.with_suffix(".png"), dpi=110)
    console.print(text, soft_wrap=True)
