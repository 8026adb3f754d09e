"""Times the trainer's step with workers that share devices, against workers with a virtual device each.

    JAX_PLATFORMS=cpu python scripts/bench/sharing.py --out runs/sharing.json
    JAX_PLATFORMS=cpu python scripts/bench/sharing.py --config tiny --methods onebit --repeats 2

The forms run in turns, on the same batches, and a speed-up is the median of the ratios of these turns. Each has its own
process, as in a run: XLA starts a thread for each virtual device, and these slow down a program that uses fewer devices.
"""

import contextlib
import dataclasses
import functools
import multiprocessing
import pathlib
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import jax

from scape_gasloc.commands import _cli
from scape_gasloc.config import Config, preset, update
from scape_gasloc.train import build, prepare_for, start
from scripts.bench._lib.common import save

WORKERS, STEPS = 8, 10  # steps of a turn, and of a round
_ROUNDS = {"optimizer.name": "adamw", "mesh.worker": WORKERS, "mesh.data": 1, "outer.local_steps": STEPS}
METHODS: dict[str, dict[str, Any]] = {
    "adamw": {"optimizer.name": "adamw"},
    "onebit": {"optimizer.name": "onebit", "optimizer.density": 1.0},
    "scape": {"optimizer.name": "scape", "optimizer.density": 0.1},
    "diloco": _ROUNDS | {"outer.name": "diloco"},
    "gasloc": _ROUNDS | {"outer.name": "gasloc"},
}
OWN = "8 devices"
FORMS: dict[str, dict[str, Any]] = {
    OWN: {"mesh.workers_per_device": 1},
    "1 device, in turns": {"mesh.workers_per_device": 8, "mesh.together": False},
    "1 device, together": {"mesh.workers_per_device": 8, "mesh.together": True},
    "2 devices, in turns": {"mesh.workers_per_device": 4, "mesh.together": False},
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """What is timed."""

    config: str = "demo"
    """Configuration of model and batch."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to time."""
    repeats: int = 7
    """Turns of ten steps."""
    out: pathlib.Path | None = None
    """JSON file for the results."""


@functools.cache
def step_secs(config: Config) -> Iterator[float]:
    """Trains without end, and yields the seconds of a step in each turn."""
    prepare_for(config)
    state = start(build(config), lambda text: None)
    method, steps = state.method, state.method.steps_ahead(0)
    with state.loader:
        while True:
            batches = [method.read(state.loader, steps) for _ in range(STEPS // steps)]
            began = time.perf_counter()
            for batch in batches:
                state.params, state.opt_state, _ = method.advance(state.params, state.opt_state, batch, steps)
                jax.block_until_ready(state.params)
            yield (time.perf_counter() - began) / STEPS


def turn_secs(config: Config) -> float:
    return next(step_secs(config))


def measure(config: Config, repeats: int) -> dict[str, dict[str, float]]:
    """For each form the time of a step, and how many times as fast it is as with a device for each worker."""
    with contextlib.ExitStack() as stack:
        begin_turn: dict[str, Any] = {}
        for name, changes in FORMS.items():
            process = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
            begin_turn[name] = functools.partial(process.submit, turn_secs, update(config, changes))
        for compiling in [begin() for begin in begin_turn.values()]:
            compiling.result()
        turns = [{name: begin().result() for name, begin in begin_turn.items()} for _ in range(repeats)]
    results = {}
    for name in FORMS:
        ratios = [turn[OWN] / turn[name] for turn in turns]
        secs = statistics.median(turn[name] for turn in turns)
        results[name] = {
            "step_secs": secs,
            "speed_up": statistics.median(ratios),
            "min": min(ratios),
            "max": max(ratios),
        }
    return results


def main(settings: Settings) -> None:
    """Prints a line for each method and form."""
    if not set(settings.methods) <= set(METHODS) or settings.repeats < 1:
        raise ValueError(
            f"--methods must be among {', '.join(METHODS)} and --repeats at least 1, got {' '.join(settings.methods)} and "
            f"{settings.repeats}."
        )
    common = {"mesh.data": WORKERS, "mesh.platform": "cpu", "optimizer.density_warmup_fraction": 0.0}
    results = {}
    for name in settings.methods:
        results[name] = measure(update(preset(settings.config), common | METHODS[name]), settings.repeats)
        for form, r in results[name].items():
            speed_up = f"{r['speed_up']:.2f} times as fast ({r['min']:.2f} .. {r['max']:.2f})"
            print(f"{name:8} {form:20} {1e3 * r['step_secs']:7.1f} ms  {speed_up}", flush=True)
    if settings.out:
        save(settings.out, {"config": settings.config, "jax": jax.__version__, "methods": results}, indent=1)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
