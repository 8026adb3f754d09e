"""Times an exchange and a whole round of outer optimizers on virtual devices of one CPU.

    python scripts/bench/round.py --million 1 --methods diloco gasloc_1peer

Methods take turns, and each ratio is of neighbouring runs, so it does not change when the speed of the machine drifts. In
one process a message is a copy and waits for all devices, so this is the time of the programs, not of a network.
"""

import dataclasses
import time
from collections.abc import Iterator

import jax
import numpy as np
import optax

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.models._presets import of_size
from scape_gasloc.simulate import METHODS
from scape_gasloc.train.mesh import prepare_devices
from scripts.bench._lib.common import require_among
from scripts.bench._lib.tables import Row, markdown

IN_ROUNDS = tuple(name for name, method in METHODS.items() if method.in_rounds)


@dataclasses.dataclass(frozen=True)
class Settings:
    """Timing of exchanges and rounds."""

    million: float = 4.0
    """Size of the model, a byte-level Llama with 4 layers, in millions of parameters."""
    workers: int = 8
    """Number of workers, each on a virtual device."""
    local_steps: int = 4
    """Inner steps of a round, each on one sequence of 32 bytes."""
    repeats: int = 15
    """Number of turns."""
    methods: tuple[str, ...] = IN_ROUNDS
    """Methods to time. Ratios are to the first."""


def _time_rounds(settings: Settings, name: str) -> Iterator[tuple[float, float]]:
    """Yields the seconds of an exchange and of a whole round, again and again. The first ones include compilation."""
    model, steps = of_size(settings.million), settings.local_steps
    mesh = gasloc_jax.make_mesh(settings.workers, devices=jax.devices()[: settings.workers])
    local_step = gasloc_jax.make_local_step(models.loss_fn(model), optax.adamw(1e-3))
    run = gasloc_jax.make_round(local_step, METHODS[name].make(), mesh, fragments=METHODS[name].fragments)
    tokens = np.random.default_rng(0).integers(0, 257, (settings.workers, steps, 1, 33), np.int32)
    state, batches = run.init(models.init_params(model, 0)), run.place({"tokens": tokens})
    while True:
        state, _ = jax.block_until_ready(run.local(state, batches, steps))
        start = time.perf_counter()
        state = jax.block_until_ready(run.exchange(state))
        exchanged = time.perf_counter()
        state, _ = jax.block_until_ready(run(state, batches, steps))
        yield exchanged - start, time.perf_counter() - exchanged


def main(settings: Settings) -> list[Row]:
    require_among("methods", settings.methods, IN_ROUNDS)
    if min(settings.repeats, settings.workers - 1, settings.local_steps, len(settings.methods)) < 1:
        raise ValueError("a timing needs at least one method, repeat and local step, and two workers.")
    keep_heap()
    prepare_devices(settings.workers)
    timers = [_time_rounds(settings, name) for name in settings.methods]
    secs = np.array([[next(timer) for timer in timers] for _ in range(1 + settings.repeats)])[1:]
    medians, ratios = np.median(secs, 0), np.median(secs / secs[:, :1], 0)
    rows: list[Row] = [{"method": name} for name in settings.methods]
    for row, own_medians, own_ratios in zip(rows, medians, ratios, strict=True):
        for part, median, ratio in zip(("exchange", "round"), own_medians, own_ratios, strict=True):
            row[part] = f"{1e3 * median:.1f} ms ({ratio:.2f})"
    print(markdown(rows))
    return rows


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
