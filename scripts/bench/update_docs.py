"""Writes the tables of the README and of docs/ from the runs in docs/results.

    python scripts/bench/update_docs.py
    python scripts/bench/update_docs.py --check

A table is the text between `<!-- table NAME -->` and `<!-- end NAME -->`. --check changes nothing, and exits with 1 if a
table differs from docs/results.
"""

import argparse
import functools
import pathlib
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from scape_gasloc import _json
from scape_gasloc._pipes import until_closed
from scripts.bench import _convergence_report as convergence
from scripts.bench._lib import journal
from scripts.bench._lib.study import Row, markdown
from scripts.bench._race.plan import CONTESTANTS

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "docs" / "results"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

# The methods that the pages show, by their names in convergence.py.
EVERY_STEP = {
    "adamw": "AdamW", "adams": "AdamS", "scape_d0.1": "SCAPE, density 0.1",
    "scape_d0.1_stale1": "with `staleness_power=1`", "scape_d0.1_replay_adam": 'with `rule="replay_adam"`',
    "scape_d0.01": "SCAPE, density 0.01", "scape_d0.01_stale1": "with `staleness_power=1`",
    "scape_d0.01_replay_adam": 'with `rule="replay_adam"`', "onebit_d1": "`onebit`",
    "distributed_lion_tuned": "Distributed Lion",
    "demo_d0.023": "DeMo, density 0.023", "demo_d0.0045": "DeMo, density 0.0045",
    "sparseloco_d0.019": "SparseLoCo with one local step, density 0.019", "topk_adamw_d0.017": "top-k, density 0.017",
}  # fmt: skip


@functools.cache
def read(file: str) -> Any:
    return _json.loads((RESULTS / file).read_text())


@functools.cache
def best(method: str) -> Row:
    """The runs of a method of convergence.py at its best learning rate."""
    runs = journal.read(RESULTS / "convergence" / "runs.jsonl")
    return convergence.best([run for run in runs if run["method"] == method])


def _race(in_readme: bool) -> Iterator[Row]:
    """The README has the main contestants, and the page of benchmarks has the others."""
    others = tuple(CONTESTANTS[x].label for x in ("DDP, PowerSGD", "bfloat16", "onebit", "SCAPE"))
    return (row for row in read("race/tables.json")["race"] if row["method"].startswith(others) != in_readme)


def loss_for_bytes() -> Iterator[Row]:
    for method, name in EVERY_STEP.items():
        runs = best(method)["runs"]
        yield {
            "method": name,
            "final loss": f"{best(method)['validation_loss']:.3f}",
            "seeds": len(runs),
            "learning rate": f"{best(method)['learning_rate']:g}",
            "times fewer bytes": f"{best('adamw')['runs'][0]['bytes_per_step'] / runs[0]['bytes_per_step']:.1f}",
            "with the density warm-up": f"{runs[0]['dense_bytes_per_step'] / convergence.mean_bytes(runs[0]):.1f}",
            "state, bytes per parameter": f"{runs[0]['state_bytes']:.1f}",
        }


def memory() -> Iterator[Row]:
    """Without the demos, and without the runs of models from the Hub whose flags only test the estimate."""
    for row in read("memory.json")["memory"]:
        start, run = row["configuration or model"], row["run"]
        if re.search(r"\d[mb]", start) or re.fullmatch(r"\d+ GB|T4.*", run):
            yield row


def update() -> Iterator[Row]:
    found = read("bench_step.json")["methods"]
    ratios = {
        name: "{1:.2f} ({0:.2f} to {2:.2f})".format(*r["ratio_to_clipped"]) for name, r in found.items()
    }
    for name in found:
        if "optax" not in name and not re.search(r"over (2|32)$", name):
            yield {
                "optimizer": name,
                "in `make_train_step`": ratios[name],
                "by `update`": ratios.get(f"{name}, optax form", ""),
            }


def _time(secs: list[float], in_secs: bool) -> str:
    least, median, most = (f"{x:.1f}" if in_secs else f"{1e3 * x:,.0f}" for x in secs)
    return f"{median} {'s' if in_secs else 'ms'} ({least} to {most})"


def _beside_pytorch(part: str) -> Iterator[Row]:
    """The median and the range of each time."""
    cases = read("peers.json")[part]
    for name in next(iter(cases.values())):
        shown = {case: _time(figures[name]["secs"], part == "start") for case, figures in cases.items()}
        yield {"": name.replace("programs kept", "from the compilation cache")} | shown


def _of(file: str, name: str) -> Callable[[], Iterable[Row]]:
    """A table that a bench has written."""
    return lambda: read(file)[name]


TABLES: dict[str, Callable[[], Iterable[Row]]] = {
    **{table.__name__: table for table in (loss_for_bytes, memory, update)},
    "largest": _of("memory.json", "largest"),
    "compress": _of("compress/tables.json", "sizes"),
    "compress_limits": _of("compress/tables.json", "limits"),
    "public_scripts": _of("public_scripts/tables.json", "scripts"),
    "compress_step": lambda: _beside_pytorch("compress"),
    "headline": lambda: _race(in_readme=True),
    "race": lambda: _race(in_readme=False),
    "whitening": _of("whitening/tables.json", "methods"),
    "whitening_settings": _of("whitening/tables.json", "settings"),
    "whitening_limits": _of("whitening/tables.json", "limits"),
    "rounds": _of("whitening/tables.json", "rounds"),
    "outer_step": _of("whitening/tables.json", "outer_step"),
    "finetune": _of("finetune/tables.json", "methods"),
    "whitening_cost": _of("whitening/cost.json", "cost"),
    "step": lambda: _beside_pytorch("step"),
    "whitening_step": lambda: _beside_pytorch("whitening"),
    "start": lambda: _beside_pytorch("start"),
}


def filled(text: str) -> str:
    """Replaces every table in the text; raises ValueError for one that is not known."""

    def table(found: re.Match[str]) -> str:
        if found[1] not in TABLES:
            raise ValueError(f"there is no table {found[1]}. The tables are {', '.join(TABLES)}.")
        return f"<!-- table {found[1]} -->\n{markdown(list(TABLES[found[1]]()))}\n<!-- end {found[1]} -->"

    return re.sub(r"(?s)<!-- table (\w+) -->.*?<!-- end \1 -->", table, text)


def main(arguments: list[str] | None = None) -> int:
    """Returns the exit code."""
    assert __doc__
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--check", action="store_true", help="change nothing; the exit code is 1 if a table is old"
    )
    check = parser.parse_args(arguments).check
    for page in PAGES:
        old = page.read_text(encoding="utf-8")
        if (new := filled(old)) == old:
            continue
        if check:
            advice = "Run python scripts/bench/update_docs.py."
            print(f"error: {page.relative_to(ROOT)} does not show docs/results. {advice}", file=sys.stderr)
            return 1
        page.write_text(new, encoding="utf-8")
    return 0


if __name__ == "__main__":
    with until_closed():
        sys.exit(main())
