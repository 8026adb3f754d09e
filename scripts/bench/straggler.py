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
import pathlib
import statistics
from collections.abc import Collection, Iterator
from dataclasses import replace

from scape_gasloc.commands import _cli
from scape_gasloc.launch.workers import stop_on_signals
from scripts.bench._lib.common import require_among
from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row
from scripts.bench._swarm.run import carry_out, idle_share
from scripts.bench._swarm.task import Plan

_GASLOC = Plan(system="gasloc", rounds=100, rows=4, step_ms=40.0, adapt=False)
METHODS = {
    "diloco": replace(_GASLOC, system="diloco", rounds=50),
    "gasloc_1peer": _GASLOC,
    "gasloc_1peer_adapt": replace(_GASLOC, adapt=True),
    "gasloc_1peer_int8_adapt": replace(_GASLOC, payload="int8", adapt=True),
}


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
