"""Updates the tables in docs/ from committed measurements.

    python scripts/bench/update_docs.py
    python scripts/bench/update_docs.py --check

A table is the text between `<!-- table NAME -->` and `<!-- end NAME -->`. --check changes nothing, and exits with 1 if a
table differs from docs/results.
"""

import argparse
import json
import pathlib
import re
import sys
from collections.abc import Callable
from typing import Any

from scripts.bench import _convergence_report as convergence
from scripts.bench._lib.study import markdown
from scripts.bench._links import comm_report as comm
from scripts.bench._links import straggler_report as straggler

ROOT = pathlib.Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "results.md"
RESULTS = ROOT / "docs" / "results"


def comm_table(result: dict[str, Any]) -> str:
    """Shows the time of an inner step at each speed, relative to dense AdamS and to the ideal, and counts the goals met."""
    cells = {(c["method"], c["bandwidth"]): c for c in result["cells"]}
    speeds = sorted({speed for _, speed in cells}, reverse=True)
    lines = [
        "| ms of an inner step (times dense AdamS; of the ideal) | "
        + " | ".join(f"{s / 1e6:g} Mbit/s" for s in speeds)
        + " |",
        "|---|" + "---|" * len(speeds),
    ]
    for method in comm.METHODS:
        row = []
        for speed in speeds:
            cell = cells.get((method, speed))
            if cell is None:
                row.append("")
                continue
            times = comm.speedup(cell, result["cells"])
            shown = "" if times is None else f"{times:.1f}x; "
            row.append(
                f"{cell['step_secs'] / cell['steps'] * 1e3:,.0f} ({shown}{cell['step_secs'] / cell['ideal_secs']:.2f})"
            )
        if any(row):
            lines.append(f"| {method} | {' | '.join(row)} |")
    over = [cell["step_secs"] / cell["ideal_secs"] for cell in cells.values()]
    off = [abs(comm.counted(cell)) for cell in cells.values()]
    near, right = sum(x <= 1.15 for x in over), sum(x <= 0.05 for x in off)
    lines += [
        "",
        f"{near} of {len(cells)} times are within 1.15 of the ideal, the longest at {max(over):.2f}. "
        f"In {right} the interfaces counted the expected bytes to within 5%; the farthest is {max(off):.1%} off.",
    ]
    return "\n".join(lines)


def straggler_table(result: dict[str, Any]) -> str:
    """Shows the time to DiLoCo's last loss with one slow link, and the share of time in which fast workers wait."""
    lines = [
        "| slow link | method | s a round | loss at the end | DiLoCo's loss after | fast workers idle | KB a round |",
        "|---|---|---|---|---|---|---|",
    ]
    for run in result["runs"]:
        secs, part = straggler.to_base(run, result["runs"])
        shown = (
            ("never" if straggler.has_base(run, result["runs"]) else "")
            if secs is None
            else f"{secs:.0f} s ({part:.2f} of its time)"
        )
        lines.append(
            f"| {run['share']:.0%} | {run['method']} | {run['secs'] / len(run['rounds'][0]):.2f} "
            f"| {run['curve'][-1][1]:.3f} | {shown} | {straggler.fast_idle(run):.1%} "
            f"| {run['bytes_per_round'] / 1e3:,.0f} |"
        )
    return "\n".join(lines)


def convergence_table(result: dict[str, Any]) -> str:
    """Shows the loss of all methods."""
    return convergence.table(result["methods"]).rstrip()


def update_table(result: dict[str, Any]) -> str:
    """Shows the time of each optimizer's update, relative to AdamW with clipping."""
    lines = ["| method | ratio | in the optax form | ms | floor, ms |", "|---|---|---|---|---|"]
    ratios = {
        name: "{1:.2f} ({0:.2f} .. {2:.2f})".format(*r["ratio_to_clipped"])
        for name, r in result["methods"].items()
    }
    for name, r in result["methods"].items():
        if "optax form" not in name:
            other = ratios.get(f"{name}, optax form", "")
            lines.append(
                f"| {name} | {ratios[name]} | {other} | {r['median_ms']:.0f} | {r['floor_ms']:.0f} |"
            )
    return "\n".join(lines)


def peers_table(cases: dict[str, Any]) -> str:
    """Shows for each case the ratio to PyTorch's time with the time and the memory of a process, or seconds alone."""

    def cell(figures: dict[str, Any]) -> str:
        if "ratio" not in figures:
            return "{1:.1f} s ({0:.1f} .. {2:.1f})".format(*figures["secs"])
        ratio = "{1:.2f} ({0:.2f} .. {2:.2f})".format(*figures["ratio"])
        return f"{ratio}, {1e3 * figures['secs'][1]:.0f} ms, {figures['peak_bytes'] / 1e9:.1f} GB"

    lines = [f"| | {' | '.join(cases)} |", "|---" * (1 + len(cases)) + "|"]
    for name in next(iter(cases.values())):
        lines.append(f"| {name} | {' | '.join(cell(case[name]) for case in cases.values())} |")
    return "\n".join(lines)


def sharing_table(result: dict[str, Any]) -> str:
    """Shows how many times as fast each form is as the first, and the time of that."""
    own, *shared = next(iter(result["methods"].values()))
    lines = [f"| method | {own} | {' | '.join(shared)} |", "|---" * (2 + len(shared)) + "|"]
    for method, forms in result["methods"].items():
        cells = ["{speed_up:.2f} ({min:.2f} .. {max:.2f})".format(**forms[name]) for name in shared]
        lines.append(f"| {method} | {1e3 * forms[own]['step_secs']:.0f} ms | {' | '.join(cells)} |")
    return "\n".join(lines)


def shared_memory_table(reports: Any) -> str:
    """Shows the memory of a card in XLA's plan and in the trainer's estimate."""
    lines = ["| GB | between steps | planned in all | estimated |", "|---|---|---|---|"]
    for r in reports:
        sizes = r["kept_bytes"], r["kept_bytes"] + r["temporary_bytes"], r["estimated_bytes"]
        lines.append(f"| {r['way']} | {' | '.join(f'{size / 1e9:.1f}' for size in sizes)} |")
    return "\n".join(lines)


TABLES: dict[str, tuple[pathlib.Path, Callable[[dict[str, Any]], str]]] = {
    "comm": (RESULTS / "comm" / "comm.json", comm_table),
    "update": (RESULTS / "bench_step.json", update_table),
    "peers step": (RESULTS / "peers.json", lambda result: peers_table(result["step"])),
    "peers update": (RESULTS / "peers.json", lambda result: peers_table(result["update"])),
    "peers exchange": (RESULTS / "peers.json", lambda result: peers_table(result["exchange"])),
    "peers start": (RESULTS / "peers.json", lambda result: peers_table(result["start"])),
    "sharing": (RESULTS / "sharing.json", sharing_table),
    "shared memory": (RESULTS / "shared_memory.json", shared_memory_table),
    "straggler": (RESULTS / "straggler" / "straggler.json", straggler_table),
    "convergence": (RESULTS / "convergence" / "convergence.json", convergence_table),
    "longer": (RESULTS / "longer" / "convergence.json", convergence_table),
    "larger": (RESULTS / "larger" / "convergence.json", convergence_table),
    "largest": (RESULTS / "largest" / "convergence.json", convergence_table),
    "warmup": (RESULTS / "warmup" / "convergence.json", convergence_table),
    "prose": (RESULTS / "prose" / "convergence.json", convergence_table),
    "tokens": (RESULTS / "tokens" / "convergence.json", convergence_table),
}
# For each page the files in RESULTS that have rows of its tables by name.
STUDIES = {
    PAGE: ["ladder/law.json"],
    PAGE.with_name("gossip-results.md"): ["gasloc_paper/tables.json"],
    PAGE.with_name("choosing.md"): ["scape_paper/tables.json"],
    PAGE.with_name("research.md"): ["lion/tables.json", "ladder/limits.json"],
    PAGE.with_name("scaling.md"): ["ladder/tables.json"],
    PAGE.with_name("swarm-results.md"): ["swarm/tables.json"],
}


def tables_of(page: pathlib.Path) -> dict[str, str]:
    """The tables of a page by name, as Markdown."""
    tables = {
        name: make(json.loads(path.read_text())) for name, (path, make) in TABLES.items() if page == PAGE
    }
    for file in STUDIES[page]:
        tables |= {name: markdown(rows) for name, rows in json.loads((RESULTS / file).read_text()).items()}
    return tables


def filled(text: str, page: pathlib.Path = PAGE) -> str:
    """Replaces every table in the text; raises ValueError if the marks of a table are missing."""
    for name, table in tables_of(page).items():
        place = re.compile(rf"(<!-- table {name} -->\n).*?(<!-- end {name} -->)", re.DOTALL)
        table = table.replace("\\", r"\\")
        text, count = place.subn(rf"\1{table}\n\2", text)
        if count != 1:
            raise ValueError(f"{page.name} must have one place for the table {name}, got {count}. Mark it.")
    return text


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
    for page in STUDIES:
        old = page.read_text(encoding="utf-8")
        if (new := filled(old, page)) == old:
            continue
        if check:
            advice = "Run python scripts/bench/update_docs.py."
            print(f"error: docs/{page.name} does not show docs/results. {advice}", file=sys.stderr)
            return 1
        page.write_text(new, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
