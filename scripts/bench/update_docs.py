"""Writes the tables of the README and of docs/ from the runs in docs/results.

    python scripts/bench/update_docs.py
    python scripts/bench/update_docs.py --check

A table is the text between `<!-- table NAME -->` and `<!-- end NAME -->`. --check changes nothing, and exits with 1 if a
table differs from docs/results. Both commands fail if a stored run, or a notebook's outputs, come from a rule that has since
changed. --notebooks FILE... runs notebooks again first, which needs the extra "notebook".
"""

import argparse
import functools
import pathlib
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from scape_gasloc import _json
from scape_gasloc._broken_pipe import until_closed
from scripts.bench._lib import journal, revisions
from scripts.bench._lib.tables import Row, markdown
from scripts.bench._race.contestants import CONTESTANTS

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "docs" / "results"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


@functools.cache
def read(file: str) -> Any:
    return _json.loads((RESULTS / file).read_text())


def _memory() -> Iterator[Row]:
    """Yields the papers' configurations, without the demos and the models from the Hub."""
    rows = read("memory.json")["memory"]
    return (row for row in rows if re.match(r"llama500m|llama1p8b|gasloc\d", row["configuration or model"]))


def _speed() -> Iterator[Row]:
    models = {"Linen": "narrow", "H100": "wide, for H100s"}
    columns = "leaves", "method", "tracing and compiling", "step", "peak memory"
    for row in read("speed/tables.json")["steps"]:
        if model := models.get(row["interface"]):
            yield {"model": model} | {name: row[name] for name in columns}


def _torch_hook() -> Iterator[Row]:
    cases = read("peers.json")["hook"]
    before, dense, ours = (cases["distilgpt2"][x] for x in ("before", "dense", "compress"))

    def ratio(case: str, *forms: str) -> str:
        own, other = (1e3 * np.median(cases[case][x]) for x in forms)
        return f"{own / other:.2f} ({own:,.0f} / {other:,.0f} ms)"

    temporary, state = (cases["memory"][f"{x}_bytes"] / 1e9 for x in ("temporary", "state"))
    rows = {
        "temporary memory; state": f"{temporary:.2f} GB; {state:.2f} GB",
        "CPU time of an exchange, over PowerSGD's at rank 32": ratio("CPU time", "compress", "PowerSGD"),
        "the same with `compiled=True`": ratio("CPU time", "compiled", "PowerSGD"),
        "step time at 25 Mbit/s, over the bfloat16 hook's": ratio("slow link", "compress", "bfloat16"),
        "distilgpt2's share of the dense gain in held-out loss": f"{100 * (before - ours) / (before - dense):.1f} %",
    }
    return ({"measure": name, "result": x} for name, x in rows.items())


def _overview() -> Iterator[Row]:
    """Yields the README's table, which is the race without its learning rates."""
    rows = read("race/tables.json")["race"]
    columns = [name for name, cell in rows[0].items() if cell and name != "learning rate"]
    return ({name: row[name] for name in columns} for row in rows)


def _race_rates() -> Iterator[Row]:
    for row in read("race/tables.json")["race"]:
        if not CONTESTANTS[row["method"]].rate_of:
            yield {
                "method": row["method"],
                "peak learning rates, with the best in bold": row["learning rate"],
            }


def _stored_table(folder: str, name: str, file: str = "tables.json") -> Callable[[], Iterable[Row]]:
    """Returns a table that a bench has written. It is empty while it has no runs of the present rules."""
    return lambda: read(str(pathlib.PurePath(folder, file))).get(name, [])


TABLES: dict[str, Callable[[], Iterable[Row]]] = {
    "overview": _overview,
    "scape_gaps": _stored_table("scape_paper", "rule_rules"),
    "rule_changes": _stored_table("scape_paper", "rule_changes"),
    "demo": _stored_table("demo", "demo"),
    "gasloc_lengths": _stored_table("demo", "gasloc_lengths"),
    "compress": _stored_table("compress", "exchanges"),
    "nodes_bytes": _stored_table("nodes", "bytes"),
    "race_rates": _race_rates,
    "survival": _stored_table("survival", "survival"),
    "speed": _speed,
    "torch_hook": _torch_hook,
    "memory": _memory,
    "largest": _stored_table(".", "largest", "memory.json"),
}


def fill_tables(text: str) -> str:
    """Replaces every table in the text; raises ValueError for one that is not known."""

    def table(found: re.Match[str]) -> str:
        if found[1] not in TABLES:
            raise ValueError(f"there is no table {found[1]}. The tables are {', '.join(TABLES)}.")
        if not (rows := list(TABLES[found[1]]())):
            raise ValueError(f"docs/results has no runs for the table {found[1]}. Run its benchmark.")
        return f"<!-- table {found[1]} -->\n{markdown(rows)}\n<!-- end {found[1]} -->"

    return re.sub(r"(?s)<!-- table (\w+) -->.*?<!-- end \1 -->", table, text)


def _outdated_methods(stored: Any) -> Iterator[str]:
    """Yields the changed methods of each result in a JSON value."""
    if isinstance(stored, dict) and "revisions" in stored:
        yield from revisions.outdated_methods(stored)
    elif isinstance(stored, dict | list):
        for part in stored.values() if isinstance(stored, dict) else stored:
            yield from _outdated_methods(part)


def _stale_results(results: pathlib.Path) -> Iterator[str]:
    """Describes the results that are outdated, and the rows of journals for which that is unknown."""
    for path in sorted(results.rglob("*.json*")):
        if "unfinished" in (name := path.relative_to(results)).parts:
            continue
        stored = journal.read(path) if path.suffix == ".jsonl" else _json.loads(path.read_text())
        if path.suffix == ".jsonl" and any("revisions" not in row for row in stored):
            yield f"{name} has runs that record no revisions"
        for method in sorted(set(_outdated_methods(stored))):
            yield f"{name} has results of {method} in another revision than {revisions.CURRENT.get(method)}"


def _stale_notebooks() -> Iterator[pathlib.Path]:
    """Yields the notebooks whose outputs are outdated. Each names its methods, with their revisions, in its metadata."""
    for path in sorted((ROOT / "notebooks").glob("*.ipynb")):
        stamp = _json.loads(path.read_text(encoding="utf-8"))["metadata"].get("scape_gasloc")
        if not stamp or revisions.outdated_methods(stamp):
            yield path.relative_to(ROOT)


def _run_notebook(path: pathlib.Path) -> None:
    import nbclient
    import nbformat

    notebook = nbformat.read(path, 4)
    nbclient.execute(notebook, cwd=str(path.parent), coalesce_streams=True, record_timing=False)
    methods = notebook.metadata.get("scape_gasloc", {}).get("revisions", revisions.CURRENT)
    notebook.metadata["scape_gasloc"] = revisions.stamp(methods)
    nbformat.write(notebook, path)


def main(arguments: list[str] | None = None) -> int:
    """Returns the exit code."""
    assert __doc__
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--check", action="store_true", help="change nothing; the exit code is 1 if a table is old"
    )
    parser.add_argument("--notebooks", nargs="+", type=pathlib.Path, default=(), help="run these again")
    options = parser.parse_args(arguments)
    for path in options.notebooks:
        _run_notebook(path)
    if notebooks := " ".join(map(str, _stale_notebooks())):
        advice = f"Run python scripts/bench/update_docs.py --notebooks {notebooks}"
        print(f"error: stored outputs are outdated. {advice}", file=sys.stderr)
    if stale := list(_stale_results(RESULTS)):
        advice = "Delete the outdated runs, and repeat the benchmark's command with that --out, which rewrites its tables."
        print(*(f"error: docs/results/{x}." for x in stale), advice, sep="\n", file=sys.stderr)
        return 1
    for page in PAGES:
        old = page.read_text(encoding="utf-8")
        if (new := fill_tables(old)) == old:
            continue
        if options.check:
            advice = "Run python scripts/bench/update_docs.py."
            print(f"error: {page.relative_to(ROOT)} does not show docs/results. {advice}", file=sys.stderr)
            return 1
        page.write_text(new, encoding="utf-8")
    return 1 if notebooks else 0


if __name__ == "__main__":
    with until_closed():
        sys.exit(main())
