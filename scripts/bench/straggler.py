"""Compares the loss over time if one of four workers has a slow link: DiLoCo, and GASLoC with fixed and adapted steps.

    python scripts/bench/straggler.py --out docs/results/straggler
    python scripts/bench/straggler.py --rounds 10 --shares 0.1 --methods diloco gasloc_1peer_int8_adapt --out runs/straggler

Starts 4 processes on this machine behind links of a known speed (scape_gasloc/launch, for Linux with iproute2). One of
them has a fraction of the others' bandwidth. Each method trains a byte-level Llama of 0.1 M parameters on the standard
library's sources, with the same data, AdamW as inner and Nesterov as outer optimizer. The loss is that of the mean of the
workers on held-out text, computed afterwards. A local step takes at least --step-ms, because the four processes share this
machine's cores unevenly. Writes straggler.md, straggler.json and straggler.png (loss, and when each worker computes and
waits).
"""

import dataclasses
import pathlib
import statistics
import tempfile
from typing import Any

import jax
import numpy as np

from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.launch.workers import Workers, stopped_by_hand
from scape_gasloc.report._terminal import console_on
from scripts.bench._lib import common as bench
from scripts.bench._lib import revisions
from scripts.bench._links import straggler_report as report
from scripts.bench._links.straggler_worker import METHODS, Task, held_out_loss, model

WORKERS = 4
SLOW = WORKERS - 1  # the worker with the slow link


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Task):
    """Methods with a slow link."""

    out: pathlib.Path
    """Folder for straggler.md, straggler.json and straggler.png."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to run, with diloco first. Other results in the folder are kept."""
    shares: tuple[float, ...] = (0.1, 0.2)
    """Bandwidths of the slow worker, relative to the others."""
    mbit: float = 30.0
    """Bandwidth of the other workers in Mbit/s."""
    rounds: int = 50
    """Rounds of DiLoCo; the other methods take twice as many."""


def losses(folder: pathlib.Path) -> dict[int, float]:
    """The loss of the workers' mean model after each round whose parameters are in the folder."""
    curve = {}
    treedef = jax.tree.structure(models.abstract_params(model()))
    for number in sorted({int(path.name.split("-")[0]) for path in folder.glob("*.npz")}):
        loaded = [list(np.load(path).values()) for path in folder.glob(f"{number}-*.npz")]
        mean = treedef.unflatten([sum(x) / len(loaded) for x in zip(*loaded, strict=True)])
        curve[number] = held_out_loss(mean)
    return curve


def run(workers: Workers, settings: Settings, method: str, share: float) -> dict[str, Any]:
    """Trains by one method with one slow link."""
    workers.cluster.set_bandwidth(None)
    made = workers.ask(prepare=method)[0]
    workers.cluster.set_bandwidth(settings.mbit * 1e6)
    workers.cluster.set_bandwidth(settings.mbit * share * 1e6, SLOW)
    rounds = settings.rounds * (1 if method.startswith("diloco") else 2)
    with tempfile.TemporaryDirectory() as folder:
        times = [answer["rounds"] for answer in workers.ask(rounds=rounds, folder=folder)]
        loss_of_round = losses(pathlib.Path(folder))
    start = min(rows[0][0] for rows in times)
    times = [[[*(t - start for t in row[:3]), row[3]] for row in rows] for rows in times]
    # A round is done when the last worker has done it.
    curve = [[max(rows[number - 1][2] for rows in times), loss] for number, loss in loss_of_round.items()]
    return {
        "method": method,
        "share": share,
        "bytes_per_round": made["bytes"],
        "secs": max(rows[-1][2] for rows in times),
        "curve": curve,
        "idle": [1 - sum(b - a for a, b, _, _ in rows) / rows[-1][2] for rows in times],
        "mean_steps": [statistics.fmean(row[3] for row in rows) for rows in times],
        "rounds": [[[round(t, 4) for t in row] for row in rows] for rows in times],
    }


def _methods(method: str) -> set[str]:
    methods = revisions.of_rounds(method.partition("_")[0], "int8" if "int8" in method else "float32")
    return methods | {"uneven steps"} if method.endswith("adapt") else methods


def main(settings: Settings) -> dict[str, Any]:
    unknown = [name for name in settings.methods if name not in METHODS]
    if unknown:
        raise SystemExit(f"methods must be among {', '.join(METHODS)}, got {', '.join(unknown)}.")
    if settings.rounds < settings.every:
        raise SystemExit(
            f"--rounds must be at least --every, got {settings.rounds} and {settings.every}: the loss is taken that often."
        )
    if not all(0 < share <= 1 for share in settings.shares):
        raise SystemExit(f"--shares must be in (0, 1], got {settings.shares}.")
    settings.out.mkdir(parents=True, exist_ok=True)
    path, console = settings.out / "straggler.json", console_on()
    task = {field.name: getattr(settings, field.name) for field in dataclasses.fields(Task)}
    result = bench.kept(path, task | {"mbit": settings.mbit, "rounds": settings.rounds}, "runs")
    result["runs"] = [r for r in result["runs"] if revisions.is_reusable(r, _methods(r["method"]), path)]
    done = {(r["method"], r["share"]) for r in result["runs"]}
    wanted = [(m, s) for m in settings.methods for s in settings.shares if (m, s) not in done]
    prepare_stdlib()
    with bench.start(
        WORKERS, "bench._links.straggler_worker", settings, Task, console, timeout_secs=1800
    ) as workers:
        made_by = bench.provenance("bench/straggler")
        result |= workers.ready[0] | made_by
        for method, share in wanted:
            result["runs"].append(run(workers, settings, method, share) | revisions.stamp(_methods(method)))
            result["runs"][-1] |= {name: made_by[name] for name in ("date", "command")}
            bench.save(path, result)
            console.print(report.line(result["runs"][-1]))
    result["runs"].sort(key=lambda r: (r["share"], list(METHODS).index(r["method"])))
    bench.write_report(path, result, report, console)
    return result


if __name__ == "__main__":
    with stopped_by_hand():
        _cli.run(main, Settings, __doc__)
