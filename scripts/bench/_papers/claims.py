"""Sets the papers' main claims beside our stored results, for docs/reproduce.md. The verdicts are fixed text."""

from collections.abc import Callable, Iterator
from typing import Any

from scripts.bench._lib.tables import Row

Read = Callable[[str], Any]  # a file of docs/results -> its JSON
_TINY = "33,000 parameters"


def _claim(*cells: str) -> Row:
    return dict(zip(("claim", "published", "ours", "our size", "holds?", "command"), cells, strict=True))


def _by_method(rows: list[Row], **wanted: Any) -> dict[str, Row]:
    return {row["method"]: row for row in rows if wanted.items() <= row.items()}


def scape(read: Read) -> Iterator[Row]:
    tables = read("scape_paper/tables.json")
    long = {row["run"]: row["validation loss"] for row in tables["long_runs"]}
    published = {0.1: "+0.00, -0.02", 0.01: "+0.03, -0.01"}
    size = "0.3 M parameters, 100,000 steps"
    for density, run, verdict, command in (
        (0.1, "SCAPE without clipping", "yes, without clipping", "1b"),
        (0.1, "SCAPE", "not with clipping", "1a"),
        (0.01, "SCAPE", "not with clipping", "1a"),
    ):
        claim = f"At density {density}, the loss equals dense AdamS's."
        yield _claim(claim, published[density], long[f"{run}, d = {density}"], size, verdict, command)

    def speedup(mbit: int) -> str:
        cells = _by_method(read("comm/comm.json")["cells"], bandwidth=1e6 * mbit)
        return (
            f"{cells['adams']['step_secs'] / cells['scape_d0.01_index']['step_secs']:.1f}× at {mbit:,} Mbit/s"
        )

    yield _claim(
        "At density 0.01, a step is faster than a dense one.",
        "1.9× at 500 M and 3.3× at 1.8 B, on 64 GPUs",
        f"{speedup(1000)}, {speedup(100)}",
        "5 M parameters, 4 CPU processes",
        "yes",
        "2",
    )
    yield _claim("Downstream accuracy is preserved.", "at both densities", "", "", "not tested", "")


def gasloc(read: Read) -> Iterator[Row]:
    tables = read("gasloc_paper/tables.json")
    by_workers = [_by_method(tables["rounds"], workers=x) for x in (8, 16, 32)]
    one, two, diloco = "GASLoC, 1 peer", "GASLoC, 2 peers", "DiLoCo"

    def gaps(method: str, other: str, groups: list[dict[str, Row]] = by_workers) -> Iterator[str]:
        for key in ("paper: loss", "loss"):
            yield ", ".join(f"{float(rows[method][key]) - float(rows[other][key]):+z.2f}" for rows in groups)

    ring = "GASLoC, fixed ring"
    one_step = [by_workers[0] | _by_method(tables["every_step"])]
    for claim, figures, verdict in (
        ("With two peers, GASLoC ends close to DiLoCo.", gaps(two, diloco), "yes"),
        ("With one peer, it ends a little further above.", gaps(one, diloco), "yes"),
        ("With 32 workers, a fixed ring ends above random ones.", gaps(ring, two, by_workers[2:]), "yes"),
        ("Local-DAdam ends far above GASLoC (one peer).", gaps("Local-DAdam, 1 peer", one), "no"),
        ("GASLoC ends moderately above AdamW (one peer).", gaps(one, "AdamW"), "our gap is larger"),
        ("With one local step, it matches AdamW (two peers).", gaps(two, "AdamW", one_step), "nearly"),
        ("With one local step, DAdam ends above it.", gaps("DAdam, 2 peers", two, one_step), "no"),
    ):
        yield _claim(claim, *figures, _TINY, verdict, "3")
    rows = _by_method(read("straggler/tables.json")["straggler"], share=0.1)
    even, fewer = (rows[f"gasloc_1peer{x}"]["of DiLoCo's time"] for x in ("", "_adapt"))
    yield _claim(
        "With a straggler, it is faster than DiLoCo.",
        "curves only",
        f"{even} of DiLoCo's time, or {fewer} with adaptive steps, which shorten all workers' rounds",
        "0.1 M parameters, 4 processes",
        "yes",
        "4",
    )
