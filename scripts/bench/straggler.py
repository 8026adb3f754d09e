"""Compares the loss over time if one of four workers has a slow link: DiLoCo, and GASLoC with even and adaptive steps.

    python scripts/bench/straggler.py --shares 0.1 --out runs/straggler

The workers are processes of this machine behind links of a known speed, which needs Linux with iproute2. Each method trains
a byte-level Llama of 0.1 M parameters with the same data, AdamW inside and Nesterov's outer step. A local step takes at
least 40 ms, because the processes share the cores unevenly. A command resumes where it was stopped.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import pathlib
import statistics
import sys
import tempfile
from collections.abc import Collection, Iterator
from dataclasses import replace

import jax
import numpy as np
from jax.flatten_util import ravel_pytree

from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.data._loader import eval_batches
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.evaluate import evaluate
from scape_gasloc.train.mesh import make_mesh
from scripts.bench._lib.common import make_links, require_among
from scripts.bench._lib.processes import cache_variables
from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row
from scripts.bench._lib.workers import Workers, stop_on_signals
from scripts.bench._straggler.task import MODEL, Plan

METHODS = {
    "diloco": Plan(system="diloco", rounds=50),
    "gasloc_1peer": Plan(),
    "gasloc_1peer_adapt": Plan(adapt=True),
    "gasloc_1peer_int8_adapt": Plan(payload="int8", adapt=True),
}


def carry_out(plan: Plan) -> Row:
    """Returns each worker's rounds and the loss curve. Times count from the first step."""
    prepare_stdlib()
    cluster = make_links(len(plan.links), links={n: mbit * 1e6 for n, mbit in enumerate(plan.links)})
    with tempfile.TemporaryDirectory() as name:
        folder, fields = pathlib.Path(name), json.dumps(dataclasses.asdict(plan))
        command = [sys.executable, "-m", "scripts.bench._straggler.worker", fields, name]
        with Workers(cluster, command, environment=cache_variables(folder), timeout_secs=3600) as workers:
            members = [answer["rows"] for answer in workers.ask()]
        began = min(rows[0]["start"] for rows in members)
        for row in itertools.chain(*members):
            row.update({key: round(row[key] - began, 4) for key in ("start", "stepped", "end")})
        evaluated = [*range(plan.every, plan.rounds, plan.every), plan.rounds]
        return {"members": members, "curve": [_evaluate_round(done, members, folder) for done in evaluated]}


def _evaluate_round(done: int, members: list[list[Row]], folder: pathlib.Path) -> Row:
    """Returns when the last worker ended a round, and the loss of the mean of all workers' latest parameters then."""
    at = max(rows[done - 1]["end"] for rows in members)
    latest = [sum(row["end"] <= at for row in rows) for rows in members]
    mean = np.mean([np.load(folder / f"{worker}.{number}.npy") for worker, number in enumerate(latest)], 0)
    _, unravel = ravel_pytree(models.init_params(MODEL))
    batches = eval_batches(prepare_stdlib().validation, 32, MODEL.max_length, 6)
    result = evaluate(MODEL, jax.device_put(unravel(mean), jax.devices()[0]), batches, make_mesh(1), "data")
    assert result is not None
    return {"round": done, "at": at, "loss": result.loss}


def idle_share(rows: list[Row]) -> float:
    """Returns the share of a worker's time without local steps."""
    return 1 - sum(row["stepped"] - row["start"] for row in rows) / rows[-1]["end"]


def _result(study: Study[Plan], method: str, share: float) -> Row:
    *fast, last = METHODS[method].links
    return study.result(replace(METHODS[method], links=(*fast, share * last)))


def table(study: Study[Plan], shares: Collection[float], methods: Collection[str] = METHODS) -> Iterator[Row]:
    """Yields when each method first reaches the final loss of DiLoCo with the same slow link."""
    for share, method in itertools.product(shares, methods):
        with contextlib.suppress(Missing):
            goal, run = _result(study, "diloco", share)["curve"][-1], _result(study, method, share)
            secs = next((x["at"] for x in run["curve"] if x["loss"] <= goal["loss"]), None)
            yield {
                "share": share,
                "method": method,
                "seconds to DiLoCo's loss": "" if secs is None else f"{secs:.0f}",
                "of DiLoCo's time": "" if secs is None else f"{secs / goal['at']:.2f}",
                "idle": ", ".join(f"{idle_share(rows):.0%}" for rows in run["members"]),
                "local steps": ", ".join(
                    f"{statistics.fmean(x['steps'] for x in rows):.0f}" for rows in run["members"]
                ),
            }


@dataclasses.dataclass(frozen=True)
class Settings:
    """Methods with a slow link."""

    out: pathlib.Path
    """Folder for the runs and their table."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to run, beside diloco."""
    shares: tuple[float, ...] = (0.1,)
    """Bandwidths of the slow worker, relative to the others' 30 Mbit/s."""


def main(settings: Settings) -> None:
    require_among("methods", settings.methods, METHODS)
    if not all(0 < share <= 1 for share in settings.shares):
        raise ValueError(f"shares must be in (0, 1], got {settings.shares}.")
    study = Study(settings.out / "runs.jsonl", carry_out)
    study.fill([functools.partial(table, shares=settings.shares, methods=settings.methods)])
    study.write({"straggler": functools.partial(table, shares=settings.shares)})


if __name__ == "__main__":
    with stop_on_signals():
        _cli.run(main, Settings, __doc__)
