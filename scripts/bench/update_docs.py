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

from _scape_common.legacy import legacy_getattr
from scape_gasloc import _json
from scape_gasloc._broken_pipe import until_closed
from scripts.bench import _convergence_report as convergence
from scripts.bench._lib import journal, revisions
from scripts.bench._lib.study import Row, markdown
from scripts.bench._papers import claims
from scripts.bench._race.contestants import CONTESTANTS
from scripts.bench._race.plan import EVEN, LINKS
from scripts.bench._race.report import PLOTTED
from scripts.bench._whitening.plan import FIXED_ROUNDS

__getattr__ = legacy_getattr(__name__)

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


def _race() -> Iterator[Row]:
    units = {"loss": "loss gap (nats)"} | {link: f"{link} (s)" for link in LINKS}
    for row in read("race/tables.json")["race"]:
        yield {units.get(column, column): cell for column, cell in row.items()}


def _race_with_adamw() -> Iterator[Row]:
    for row in _race():
        if row.pop("optimizer") == "AdamW":
            yield row


def _race_summary() -> Iterator[Row]:
    """Yields the plotted methods and the fastest one, with AdamW on even links."""
    labels = tuple(CONTESTANTS[name].label for name in (*PLOTTED, "DiLoCo"))
    for row in read("race/tables.json")["race"]:
        if row["optimizer"] == "AdamW" and row["method"].startswith(labels):
            yield {
                "method": row["method"].partition(",")[0],
                "bytes (share of float32)": row["bytes"],
                "loss gap at equal steps (nats)": row["loss"].split()[0],
                "time to the dense loss (s)": row[EVEN].split()[0],
            }


def _whitening_rows(table: str) -> Iterator[Row]:
    """Leaves out the rounds of 30 steps, since the pages show the best rounds for a budget."""
    return (row for row in read("whitening/tables.json")[table] if row["method"] not in FIXED_ROUNDS)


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


def _compress() -> Iterator[Row]:
    """Yields the rivals that send about as many bytes as `compress`."""
    shown = ("float32", "`compress`", "plain quantiser, 6 levels", "PowerSGD")
    return (row for row in read("compress/tables.json")["sizes"] if row["exchange"] in shown)


def _scape_gaps() -> Iterator[Row]:
    tables = read("scape_paper/tables.json")
    yield from tables["rule_rules"]
    row = dict.fromkeys(tables["rule_rules"][0], "") | {"steps": "100,000"}
    for run in tables["long_runs"]:
        column = run["run"].replace("SCAPE, d", "published, d").removeprefix("SCAPE, ")
        if column in row:
            row[column] = f"{run['validation loss']} ({run['bytes']})"
    yield row


def _overview() -> Iterator[Row]:
    """Yields the README's table, from the rows of the tables that it links to."""
    scape, sparse = read("scape_paper/tables.json"), "SCAPE, compensated, d = 0.01"
    short = next(row for row in scape["rule_methods"] if row["method"] == sparse)
    long = next(row for row in scape["long_runs"] if row["run"] == sparse)
    *_, few, many = read("demo/tables.json")["gasloc_lengths"]
    gossip = [f"""{row["GASLoC's gap"]} after {row["steps"]}""" for row in (few, many)]
    two_bits = next(row for row in read("compress/tables.json")["sizes"] if "compress" in row["exchange"])
    methods = {
        "[SCAPE](docs/scape.md)": (
            "AdamS that all-reduces 1 to 10 % of its entries",
            "the run has thousands of steps",
            f"{short['bytes']} to {long['bytes']} at density 0.01",
            f"{short['validation loss']} after 8,000 steps, {long['validation loss']} after 100,000",
            "5, in place of AdamW's 8",
        ),
        "[GASLoC](docs/gossip.md)": (
            "local steps, then gossip with one peer",
            "latency is high, or workers are uneven or come and go",
            many["GASLoC's bytes"],
            " steps, ".join(gossip),
            "8 more",
        ),
        "[`compress`](docs/benchmarks/loss.md)": (
            "our 2-bit all-reduce",
            "you want to keep your optimizer",
            two_bits["bytes, by size"].split(",")[0],
            f"{two_bits['0.3 M'].split()[0]} after 1,020 steps",
            "4 more",
        ),
    }
    for i, name in enumerate(("what it is", "take it if", "bytes", "loss gap", "state, bytes per parameter")):
        yield {"": name} | {method: cells[i] for method, cells in methods.items()}


def _of(file: str, name: str) -> Callable[[], Iterable[Row]]:
    """A table that a bench has written. It is empty while it has no runs of the present rules."""
    return lambda: read(file).get(name, [])


TABLES: dict[str, Callable[[], Iterable[Row]]] = {
    **{table.__name__: table for table in (loss_for_bytes, update)},
    "memory": lambda: (
        row for row in memory() if re.match("llama500m|llama1p8b|gasloc", row["configuration or model"])
    ),
    "overview": _overview,
    "scape_gaps": _scape_gaps,
    "scape_claims": lambda: claims.scape(read),
    "scape_long": _of("scape_paper/tables.json", "long_runs"),
    **{f"rule_{x}": _of("scape_paper/tables.json", f"rule_{x}") for x in ("methods", "options", "settings")},
    "gasloc_claims": lambda: claims.gasloc(read),
    "gasloc_paper": lambda: claims.gasloc_rows(read),
    "local_dadam": lambda: claims.local_dadam(read),
    "gasloc_uneven": _of("gasloc_paper/tables.json", "uneven"),
    "demo": _of("demo/tables.json", "demo"),
    "gasloc_lengths": _of("demo/tables.json", "gasloc_lengths"),
    "largest": _of("memory.json", "largest"),
    "compress": _compress,
    "compress_overlap": _of("compress/tables.json", "overlap"),
    "compress_hard": _of("compress/tables.json", "hard"),
    "compress_limits": _of("compress/tables.json", "limits"),
    "public_scripts": _of("public_scripts/tables.json", "scripts"),
    "compress_step": lambda: _beside_pytorch("compress"),
    **{f"nodes_{x}": _of("nodes/tables.json", x) for x in ("bytes", "loss", "share", "advice", "overlap")},
    "scale": _of("scale/tables.json", "scale"),
    "curves": _of("curves/tables.json", "curves"),
    "headline": _race_summary,
    "race": _race,
    "race_adamw": _race_with_adamw,
    "torch_hook": _torch_hook,
    "whitening": lambda: _whitening_rows("methods"),
    "whitening_settings": lambda: _whitening_rows("settings"),
    "whitening_limits": _of("whitening/tables.json", "limits"),
    # `low4` exists only in the bench.
    "rounds": lambda: (row for row in read("whitening/tables.json")["rounds"] if "low4" not in row["rounds"]),
    "gossip_payload": _of("whitening/tables.json", "payload"),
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
        if not (rows := list(TABLES[found[1]]())):
            raise ValueError(f"docs/results has no runs for the table {found[1]}. Run its benchmark.")
        return f"<!-- table {found[1]} -->\n{markdown(rows)}\n<!-- end {found[1]} -->"

    return re.sub(r"(?s)<!-- table (\w+) -->.*?<!-- end \1 -->", table, text)


def _outdated_methods(stored: Any) -> Iterator[str]:
    """Yields the changed methods of each result in a JSON value."""
    if isinstance(stored, dict) and "revisions" in stored:
        yield from revisions.outdated(stored)
    elif isinstance(stored, dict | list):
        for part in stored.values() if isinstance(stored, dict) else stored:
            yield from _outdated_methods(part)


def _stale_results(results: pathlib.Path) -> Iterator[str]:
    """Describes the results that are outdated, and the rows of journals for which that is unknown."""
    for path in sorted(results.rglob("*.json*")):
        if "unfinished" in (name := path.relative_to(results)).parts:
            continue
        stored = journal.read(path) if path.suffix == ".jsonl" else _json.loads(path.read_text())
        if path.suffix == ".jsonl" and any('"revisions"' not in _json.dumps(row) for row in stored):
            yield f"{name} has runs that record no revisions"
        for method in sorted(set(_outdated_methods(stored))):
            yield f"{name} has results of {method} in another revision than {revisions.CURRENT.get(method)}"


def _stale_notebooks() -> Iterator[pathlib.Path]:
    """Yields the notebooks whose outputs are outdated. Each names its methods, with their revisions, in its metadata."""
    for path in sorted((ROOT / "notebooks").glob("*.ipynb")):
        stamp = _json.loads(path.read_text(encoding="utf-8"))["metadata"].get("scape_gasloc")
        if not stamp or revisions.outdated(stamp):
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
        if (new := filled(old)) == old:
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
