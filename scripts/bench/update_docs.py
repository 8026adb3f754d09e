"""Writes the tables of the README and of docs/, and the picture of the methods, from the runs in docs/results.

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

import numpy as np
from matplotlib.figure import Figure

from scape_gasloc import _json
from scape_gasloc._pipes import until_closed
from scripts.bench import _convergence_report as convergence
from scripts.bench._lib import journal
from scripts.bench._lib.study import Row, markdown
from scripts.bench._links import straggler_report as straggler

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "docs" / "results"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

# The methods that the pages show, by their names in whitening.py, convergence.py, gossip.py and straggler.py.
PICTURED = {
    "AdamW": "AdamW", "Muon": "Muon", "onebit": "`onebit`", "whitened onebit": "whitened `onebit`",
    "whitened onebit, density 0.25": "whitened `onebit`, density 0.25", "SCAPE, density 0.1": "SCAPE, density 0.1",
    "whitened SCAPE, density 0.1": "whitened SCAPE, density 0.1", "GASLoC": "GASLoC",
    "GASLoC, whitened AdamW inside": "GASLoC with whitening", "DiLoCo": "DiLoCo", "MuLoCo": "MuLoCo",
}  # fmt: skip
EVERY_STEP = {
    "adamw": "AdamW", "adams": "AdamS", "scape_d0.1": "SCAPE, density 0.1",
    "scape_d0.1_stale1": "with `staleness_power=1`", "scape_d0.1_replay_adam": 'with `rule="replay_adam"`',
    "scape_d0.01": "SCAPE, density 0.01", "scape_d0.01_stale1": "with `staleness_power=1`",
    "scape_d0.01_replay_adam": 'with `rule="replay_adam"`', "onebit_d1": "`onebit`",
    "distributed_lion_tuned": "Distributed Lion",
    "demo_d0.023": "DeMo, density 0.023", "demo_d0.0045": "DeMo, density 0.0045",
    "sparseloco_d0.019": "SparseLoCo with one local step, density 0.019", "topk_adamw_d0.017": "top-k, density 0.017",
}  # fmt: skip
IN_ROUNDS = {
    "diloco": "DiLoCo", "gasloc_2peer": "GASLoC, 2 peers", "gasloc_1peer": "GASLoC, 1 peer",
    "local_gossip": "gossip without an outer step", "noloco": "NoLoCo", "diloco_int2": "DiLoCo, 2 bits",
    "diloco_int1": "DiLoCo, 1 bit",
}  # fmt: skip
SLOW_LINK = {
    "diloco": "DiLoCo", "gasloc_1peer": "GASLoC, 1 peer", "gasloc_1peer_adapt": "with adaptive steps",
    "gasloc_1peer_int8_adapt": "with adaptive steps and int8",
}  # fmt: skip


@functools.cache
def read(file: str) -> Any:
    return _json.loads((RESULTS / file).read_text())


@functools.cache
def best(method: str) -> Row:
    """The runs of a method of convergence.py at its best learning rate."""
    runs = journal.read(RESULTS / "convergence" / "runs.jsonl")
    return convergence.best([run for run in runs if run["method"] == method])


def in_rounds(point: str, figure: str = "loss") -> list[Any]:
    """A figure of each seed of a point of gossip.py."""
    return [run[figure] for run in read("gossip/gossip.json")["points"].get(point, {}).values()]


def _times_fewer(method: str) -> float:
    dense = best("adamw")["runs"][0]["bytes_per_step"]
    own = (
        in_rounds(f"{method}:10", "bytes_per_step")[0]
        if method in IN_ROUNDS
        else best(method)["runs"][0]["bytes_per_step"]
    )
    return dense / own


def _pictured() -> list[Row]:
    """The rows of the study of whitening that its picture shows."""
    return [row for row in read("whitening/tables.json")["methods"] if row["method"] in PICTURED]


def headline() -> Iterator[Row]:
    """`compress`, and its rivals at the bytes of two bits, for the README."""
    left_out = re.compile("float32|3 levels|lower rank")
    return (row for row in read("compress/tables.json")["sizes"] if not left_out.search(row["exchange"]))


def loss_for_bytes() -> Iterator[Row]:
    for method, name in EVERY_STEP.items():
        runs = best(method)["runs"]
        yield {
            "method": name,
            "final loss": f"{best(method)['validation_loss']:.3f}",
            "seeds": len(runs),
            "learning rate": f"{best(method)['learning_rate']:g}",
            "times fewer bytes": f"{_times_fewer(method):.1f}",
            "with the density warm-up": f"{runs[0]['dense_bytes_per_step'] / convergence.mean_bytes(runs[0]):.1f}",
            "state, bytes per parameter": f"{runs[0]['state_bytes']:.1f}",
        }


def gossip() -> Iterator[Row]:
    def loss(point: str) -> str:
        return f"{np.mean(losses):.3f} ({len(losses)})" if (losses := in_rounds(point)) else ""

    def row(*cells: str) -> Row:
        return dict(zip(("method", "H = 10", "H = 30", "times fewer bytes at H = 10"), cells, strict=True))

    yield row("AdamW, all-reduce in every step", loss("ddp_adamw:1"), loss("ddp_adamw:1"), "1")
    for method, name in IN_ROUNDS.items():
        yield row(name, loss(f"{method}:10"), loss(f"{method}:30"), f"{_times_fewer(method):.0f}")


def slow_link() -> Iterator[Row]:
    runs = [run for run in read("straggler/straggler.json")["runs"] if run["share"] == 0.1]
    for run in runs:
        yield {
            "method": SLOW_LINK[run["method"]],
            "seconds to DiLoCo's loss": f"{straggler.to_base(run, runs)[0]:.0f}",
            "fast workers idle": f"{straggler.fast_idle(run):.0%}",
            "steps of a fast worker": f"{np.mean(run['mean_steps'][:-1]):.1f}",
            "steps of the slow worker": f"{run['mean_steps'][-1]:.1f}",
        }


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


def _of(file: str, name: str, *without: str) -> Callable[[], Iterable[Row]]:
    """A table that a bench has written, without some columns."""
    return lambda: (
        {key: cell for key, cell in row.items() if key not in without} for row in read(file)[name]
    )


TABLES: dict[str, Callable[[], Iterable[Row]]] = {
    **{table.__name__: table for table in (headline, loss_for_bytes, gossip, slow_link, update)},
    "memory": _of("memory.json", "memory"),
    "largest": _of("memory.json", "largest"),
    "compress": _of("compress/tables.json", "sizes"),
    "compress_limits": _of("compress/tables.json", "limits"),
    "public_scripts": _of("public_scripts/tables.json", "scripts"),
    "compress_step": lambda: _beside_pytorch("compress"),
    "race": _of("race/tables.json", "race"),
    "race_steps": _of("race/tables.json", "steps"),
    "whitening": _of("whitening/tables.json", "methods"),
    "whitening_settings": _of("whitening/tables.json", "settings"),
    "whitening_limits": _of("whitening/tables.json", "limits"),
    "outer_step": _of("whitening/tables.json", "outer_step"),
    "finetune": _of("finetune/tables.json", "methods"),
    "whitening_cost": _of("whitening/cost.json", "cost"),
    "faults": _of("swarm/tables.json", "faults", "from s", "fewest steps in a round", "proposals missed"),
    "step": lambda: _beside_pytorch("step"),
    "exchange": lambda: _beside_pytorch("exchange"),
    "whitening_step": lambda: _beside_pytorch("whitening"),
    "start": lambda: _beside_pytorch("start"),
}


def picture() -> Figure:
    """The study of whitening at the smallest size. An arrow leads from a method to its whitened form."""
    drawing = Figure(figsize=(8, 4.2), layout="constrained")
    axes = drawing.subplots()
    places = {
        row["method"]: (
            float(row["bytes"].rpartition("/")[2]),
            0 if row["method"] == "AdamW" else float(row["0.3 M"].split()[0]),
        )
        for row in _pictured()
    }
    for name, place in places.items():
        axes.plot(*place, "o", color="black" if place[0] == 1 else "C0" if "whitened" in name else "C1")
        label = PICTURED[name].replace("`", "").replace(", ", ",\n")
        left = name.startswith("GASLoC")  # DiLoCo lies right beside it
        side: dict[str, Any] = {"xytext": (-7 if left else 7, 0), "ha": "right" if left else "left"}
        axes.annotate(label, place, textcoords="offset points", va="center", **side)
        if better := places.get(f"whitened {name}") or places.get(f"{name}, whitened AdamW inside"):
            axes.annotate("", better, place, arrowprops={"arrowstyle": "->", "color": "gray"})
    axes.set(xscale="log", xlim=(0.8, 400), xlabel="times fewer bytes than dense training")
    axes.set_ylabel("validation loss minus AdamW's, nats per token")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(alpha=0.3)
    return drawing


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
    if not check:
        picture().savefig(RESULTS / "methods.png", dpi=110)
    return 0


if __name__ == "__main__":
    with until_closed():
        sys.exit(main())
