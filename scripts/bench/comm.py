"""Measures the time of a step or round over links of a known speed, split into compute, update and exposed communication.

    python scripts/bench/comm.py --methods adams scape_d0.01_index --speeds 100 --out runs/comm

Starts 4 processes on this machine, each behind a link of its own (scape_gasloc/launch, which needs Linux with iproute2), and
runs each method at each speed. Besides whole steps it times the same program without its messages, in turns on the same
workers. That is compute and update, and the difference to a whole step is exposed communication. The ideal time is compute +
update + bytes / bandwidth, with the bytes of the library's closed form. The table also shows how many more bytes the
interface counted, apart from the headers of its packets. Cells that comm.json has are not measured again.
"""

import dataclasses
import itertools
import json
import pathlib
import statistics
import sys
from typing import Any

from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.simulate import METHODS
from scripts.bench._lib import revisions
from scripts.bench._lib.common import make_links, provenance, require_among, save
from scripts.bench._lib.interface import HEADER_BYTES
from scripts.bench._lib.tables import Row, markdown
from scripts.bench._lib.workers import Workers, stop_on_signals


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Methods over links of several speeds."""

    out: pathlib.Path
    """Folder for comm.json."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to measure. The table also shows earlier results from the folder."""
    speeds: tuple[float, ...] = (1000, 100, 50, 10)
    """Rates in Mbit/s at which a worker can send and receive."""
    cell_secs: float = 15.0
    """Approximate measuring time of each method at each speed; at least two steps are timed."""
    workers: int = 4
    """Number of processes."""
    million: float = 5.0
    """Size of the model, a byte-level Llama with 4 layers, in millions of parameters."""
    rows: int = 4
    """Sequences of 32 bytes in a worker's step."""
    local_steps: int = 10
    """Inner steps of a round."""
    cache: pathlib.Path = pathlib.Path("runs/compiled")
    """Folder for compiled programs. One worker compiles for all, and later commands reuse them."""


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
    excess = []
    for own in zip(*wholes, strict=True):
        sent, packets = (
            statistics.fmean(answer[x] for answer in own) for x in ("sent_bytes", "sent_packets")
        )
        excess.append(sent / (made["bytes"] + HEADER_BYTES * packets) - 1)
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
        "excess_bytes_fraction": max(excess, key=abs),
    }


def _methods(method: str) -> set[str]:
    name, *options = method.split("_")
    return {name} | {f"gossip in {x}" for x in options if x in ("int8", "int4")}


def _row(cell: Row) -> Row:
    times = {
        f"{x} (ms)": f"{1e3 * cell[f'{x}_secs']:,.0f}"
        for x in ("step", "compute", "update", "exposed", "ideal")
    }
    sent = {
        "KB sent": f"{cell['bytes_per_step'] / 1e3:,.0f}",
        "counted": f"{cell['excess_bytes_fraction']:+.1%}",
    }
    return {"Mbit/s": f"{cell['bandwidth'] / 1e6:g}", "method": cell["method"]} | times | sent


def main(settings: Settings) -> None:
    require_among("methods", settings.methods, METHODS)
    if settings.workers < 2 or min(settings.speeds, default=0) <= 0:
        raise ValueError(
            f"workers must be at least 2 and speeds above 0, got {settings.workers} and {settings.speeds}."
        )
    path = settings.out / "comm.json"
    task = {name: getattr(settings, name) for name in ("million", "rows", "local_steps", "workers")}
    stored: Row = json.loads(path.read_text()) if path.exists() else {"settings": task, "cells": []}
    if stored["settings"] != task:
        raise ValueError(f"{path} holds cells of other settings: {stored['settings']}. Use another --out.")
    cells = {(x["method"], x["bandwidth"] / 1e6): x for x in stored["cells"] if revisions.is_current(x, path)}
    wanted = [x for x in itertools.product(settings.methods, settings.speeds) if x not in cells]
    prepare_stdlib()
    command = [sys.executable, "-m", "scripts.bench._comm.worker", str(settings.cache), json.dumps(task)]
    with Workers(make_links(settings.workers), command, environment={"JAX_PLATFORMS": "cpu"}) as workers:
        origin = workers.ready[0] | provenance("bench/comm")
        for method, own in itertools.groupby(wanted, lambda x: x[0]):
            print(f"{method} ...", flush=True)
            workers.cluster.set_bandwidth(None)
            made = workers.ask(prepare=method)[0]
            for _, mbit in own:
                cells[method, mbit] = measure(workers, settings, method, mbit, made) | revisions.stamp(
                    _methods(method)
                )
                save(path, {"settings": task, **origin, "cells": list(cells.values())}, indent=1)
    print(markdown([_row(x) for x in sorted(cells.values(), key=lambda x: -x["bandwidth"])]))


if __name__ == "__main__":
    with stop_on_signals():
        _cli.run(main, Settings, __doc__)
