"""Measures the time of a step or round over links of a known speed, split into compute, update and exposed communication.

    python scripts/bench/comm.py --out docs/results/comm
    python scripts/bench/comm.py --methods adams scape_d0.01_index --speeds 100 --out runs/comm

Starts 4 processes on this machine, each behind a link of its own (scape_gasloc/launch, which needs Linux with iproute2), and
runs each method at each speed. Besides whole steps it times the same program without its messages, in turns on the same
workers. That is compute and update, and the difference to a whole step is exposed communication. The ideal time is compute +
update + bytes / bandwidth, with the bytes of the library's closed form. The table also shows how many more bytes the
interface counted, apart from the headers of its packets. Writes comm.md, comm.json and comm.png; cells in comm.json are not
measured again.
"""

import dataclasses
import pathlib
import statistics
import time
from typing import Any

from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.launch.workers import Workers, stopped_by_hand
from scape_gasloc.report._terminal import console_on
from scripts.bench._lib import common as bench
from scripts.bench._lib import revisions
from scripts.bench._links import comm_report as report
from scripts.bench._links.comm_worker import Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Task):
    """Methods over links of several speeds."""

    out: pathlib.Path
    """Folder for comm.md, comm.json and comm.png."""
    methods: tuple[str, ...] = report.METHODS
    """Methods to measure. The table also shows earlier results from the folder."""
    speeds: tuple[float, ...] = (1000, 100, 50, 10)
    """Rates in Mbit/s at which a worker can send and receive."""
    workers: int = 4
    """Number of processes."""
    cell_secs: float = 15.0
    """Approximate measuring time of each method at each speed; at least two steps are timed."""


def measure(
    workers: Workers, settings: Settings, method: str, mbit: float, made: dict[str, Any]
) -> dict[str, Any]:
    """Measures one cell of the table, in seconds and bytes of a step or round; `made` is what the workers prepared."""
    bandwidth = mbit * 1e6
    workers.cluster.set_bandwidth(bandwidth)
    ideal_wire_secs = made["bytes"] * 8 / bandwidth

    def without_messages(repeats: int) -> dict[str, float]:
        # All workers begin and end a step together, so the slowest one counts.
        answers = workers.ask(alone=repeats)
        return {
            name: statistics.fmean(map(max, zip(*(answer[name] for answer in answers), strict=True)))
            for name in ("alone", "compute")
        }

    expected_secs = without_messages(2)["alone"] + ideal_wire_secs
    if expected_secs < settings.cell_secs / 3:
        workers.ask(whole=1)  # lets the transport adapt to the speed
    # The speed of a machine varies, so programs that are compared run in turns.
    repeats = min(30, max(2, round(settings.cell_secs / expected_secs)))
    turns = min(6, repeats)
    parts, wholes = [], []
    for _ in range(turns):
        parts.append(without_messages(repeats // turns))
        wholes.append(workers.ask(whole=repeats // turns))
    alone, compute = (statistics.median(part[name] for part in parts) for name in ("alone", "compute"))
    secs = statistics.median(statistics.fmean(answer["secs"] for answer in whole) for whole in wholes)
    sent = {
        name: [statistics.fmean(answer[name] for answer in own) for own in zip(*wholes, strict=True)]
        for name in ("sent_bytes", "sent_packets")
    }
    return {
        "method": method,
        "bandwidth": bandwidth,
        "steps": made["steps"],
        "repeats": turns * (repeats // turns),
        "step_secs": secs,
        "compute_secs": compute,
        "update_secs": alone - compute,
        "exposed_secs": secs - alone,
        "ideal_secs": alone + ideal_wire_secs,
        "bytes_per_step": made["bytes"],
    } | sent


def _methods(method: str) -> set[str]:
    name, *options = method.split("_")
    return {name} | {f"gossip in {x}" for x in options if x in ("int8", "int4")}


def main(settings: Settings) -> dict[str, Any]:
    unknown = [name for name in settings.methods if name not in report.METHODS]
    if unknown or settings.workers < 2 or not settings.speeds or min(settings.speeds) <= 0:
        raise SystemExit(
            f"methods must be among {', '.join(report.METHODS)}, workers at least 2 and speeds positive; got "
            f"{unknown or 'known methods'}, {settings.workers} and {settings.speeds}."
        )
    settings.out.mkdir(parents=True, exist_ok=True)
    path, console = settings.out / "comm.json", console_on()
    task = {field.name: getattr(settings, field.name) for field in dataclasses.fields(Task)}
    del task["cache"]
    result = bench.kept(path, task | {"workers": settings.workers}, "cells")
    result["cells"] = [c for c in result["cells"] if revisions.is_reusable(c, _methods(c["method"]), path)]
    prepare_stdlib()
    wanted = [
        (method, mbit)
        for method in settings.methods
        for mbit in settings.speeds
        if not any((c["method"], c["bandwidth"]) == (method, mbit * 1e6) for c in result["cells"])
    ]
    with bench.start(settings.workers, "bench._links.comm_worker", settings, Task, console) as workers:
        made_by = bench.provenance("bench/comm")
        result |= workers.ready[0] | made_by
        for method in dict.fromkeys(method for method, _ in wanted):
            workers.cluster.set_bandwidth(None)
            start = time.perf_counter()
            made = workers.ask(prepare=method)[0]
            console.print(f"{method}: ready after {time.perf_counter() - start:.0f} s")
            for mbit in (speed for name, speed in wanted if name == method):
                cell = measure(workers, settings, method, mbit, made)
                cell |= {name: made_by[name] for name in ("date", "command")}
                result["cells"].append(cell | revisions.stamp(_methods(method)))
                bench.save(path, result, indent=1)
                console.print(f"  {report.line(cell)}")
    result["cells"].sort(key=lambda c: (-c["bandwidth"], report.METHODS.index(c["method"])))
    bench.write_report(path, result, report, console, indent=1)
    return result


if __name__ == "__main__":
    with stopped_by_hand():
        _cli.run(main, Settings, __doc__)
