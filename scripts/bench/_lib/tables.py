"""Formats the tables of the benches, and stores them in tables.json for the manual."""

import math
import pathlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from scape_gasloc import _json
from scripts.bench._lib import journal, revisions
from scripts.bench._lib.common import save

Row = dict[str, Any]


def with_error(values: Sequence[float] | np.ndarray, sign: str = "") -> str:
    """Formats the mean over seeds and its standard error."""
    error = f" ± {np.std(values, ddof=1) / math.sqrt(len(values)):.3f}" if len(values) > 1 else ""
    return f"{np.mean(values):{sign}.3f}{error}"


def byte_share(sent: float, dense: float, decimals: int = 0) -> str:
    return "1" if sent == dense else f"1/{dense / sent:.{decimals}f}"


def markdown(rows: Sequence[Row]) -> str:
    """Formats a table whose columns are the keys of its rows."""
    lines = [f"| {' | '.join(map(str, cells))} |" for cells in (rows[0], *(row.values() for row in rows))]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])


def write_table(folder: pathlib.Path, name: str, rows: list[Row]) -> None:
    """Prints a table, and stores it beside the others. An empty one removes its earlier rows.

    The revisions of the folder's runs are stored with it, so that it cannot outlive them unnoticed.
    """
    runs = [
        x for path in folder.glob("*.jsonl") for x in journal.read(path) if not revisions.outdated_methods(x)
    ]
    used = dict(sorted(item for run in runs for item in run["revisions"].items()))
    for file, entry in (("tables.json", rows), ("table_revisions.json", {"revisions": used})):
        stored = _json.loads(path.read_text()) if (path := folder / file).exists() else {}
        save(path, {key: x for key, x in (stored | {name: entry}).items() if rows or key != name}, indent=1)
    if rows:
        print(f"\n{name}\n\n{markdown(rows)}", flush=True)
