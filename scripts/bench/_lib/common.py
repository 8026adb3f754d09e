"""Helpers of all benches: checks of their flags, files with results and their origin, and links of a known speed."""

import os
import pathlib
import platform
import sys
import time
from collections.abc import Collection, Iterable
from typing import Any

from scape_gasloc import _json
from scape_gasloc._files import replace_atomically
from scape_gasloc.launch import Cluster
from scripts.bench._lib import revisions


def require_among(name: str, given: Iterable[Any], known: Collection[Any]) -> None:
    if unknown := [x for x in given if x not in known]:
        raise ValueError(f"{name} must be among {', '.join(map(repr, known))}, got {unknown[0]!r}.")


def make_links(workers: int, **links: Any) -> Cluster:
    """Returns a cluster with links of a known speed, or raises SystemExit if this machine cannot make them."""
    try:
        cluster = Cluster(workers, **links)
    except ValueError as error:
        raise SystemExit(str(error)) from None
    if not cluster.shaped:
        cluster.close()
        raise SystemExit(f"{cluster.note}\nWithout links of a known speed there is nothing to measure.")
    return cluster


def provenance(script: str) -> dict[str, Any]:
    """Returns the commit, versions, date and command of a file with results."""
    return {
        "commit": revisions.COMMIT,
        "python": platform.python_version(),
        "kernel": platform.release(),
        "cores": os.cpu_count(),
        "date": time.strftime("%Y-%m-%d"),
        "command": " ".join([f"python scripts/{script}.py", *sys.argv[1:]]),
    }


def save(path: pathlib.Path, result: dict[str, Any], indent: int | None = None) -> None:
    """Writes results as JSON, and makes the folder if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replace_atomically(path) as file:
        file.write((_json.dumps(result, indent=indent) + "\n").encode())
