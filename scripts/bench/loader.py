"""Measures how much faster batches are read than the steps of a run use them.

    JAX_PLATFORMS=cpu python scripts/bench/loader.py --out docs/results/bench_loader.json

In a run, threads read batches ahead during the steps. Here nothing else runs, so each figure is the full speed of the
loader.
"""

import dataclasses
import pathlib
import statistics
import time
from typing import Any

from rich.table import Table

from scape_gasloc import config as configs
from scape_gasloc.commands import _cli
from scape_gasloc.report._terminal import console_on
from scape_gasloc.train import Setup, build, start
from scape_gasloc.train.mesh import prepare_devices
from scripts.bench._lib.common import provenance, save
from scripts.bench.checkpoint import Timed

WAYS: dict[str, dict[str, Any]] = {
    "as configured": {},
    "documents kept apart": {"data.mask_documents": True},
    "shuffled among neighbours": {"data.shuffle_near": 1000},
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Speed of the loader."""

    config: str = "demo"
    """Preset of scripts/pretrain.py."""
    batches: int = 2000
    """Number of batches to read in each way."""
    steps: int = 50
    """Number of steps or rounds; their median time counts."""
    out: pathlib.Path | None = None
    """JSON file for the figures."""


def secs_of_a_step(config: configs.Config, steps: int) -> float:
    """Median time of a step; in rounds its share of a round."""
    timed = Timed(config)
    secs = statistics.median(timed.step() for _ in range(steps))
    timed.state.loader.close()
    return secs / timed.state.method.steps_ahead(0)


def secs_of_a_batch(setup: Setup, batches: int) -> float:
    """Mean time to read a batch."""
    with start(setup).loader as loader:
        next(loader)  # starts the threads
        began = time.perf_counter()
        for _ in range(batches):
            next(loader)
        return (time.perf_counter() - began) / batches


def main(settings: Settings) -> dict[str, Any]:
    if settings.batches < 1 or settings.steps < 1:
        raise SystemExit(
            f"batches and steps must be at least 1, got {settings.batches} and {settings.steps}."
        )
    config = configs.preset(settings.config)
    prepare_devices(config.mesh.data, config.mesh.platform, islands=config.mesh.worker)
    print(f"compiling the step of {settings.config}, then reading batches ...", flush=True)
    step = secs_of_a_step(config, settings.steps)
    read = {
        way: secs_of_a_batch(build(configs.update(config, changes)), settings.batches)
        for way, changes in WAYS.items()
    }
    tokens = config.data.global_batch * config.data.length
    table = Table("batches", "tokens/s", "times the step's", title=f"Loader of {settings.config}")
    table.add_row("one step", f"{tokens / step:,.0f}", "1")
    for way, secs in read.items():
        table.add_row(way, f"{tokens / secs:,.0f}", f"{step / secs:,.1f}")
    console_on().print(table)
    result = {
        **provenance("bench/loader"),
        "config": settings.config,
        "tokens_per_batch": tokens,
        "step_secs": step,
        "batch_secs": read,
        "times_faster": {way: step / secs for way, secs in read.items()},
    }
    if settings.out:
        save(settings.out, result, indent=1)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
