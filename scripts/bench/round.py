"""Times an exchange and a whole round of each outer optimizer on virtual devices of one CPU, relative to DiLoCo.

    JAX_PLATFORMS=cpu python scripts/bench/round.py
    JAX_PLATFORMS=cpu python scripts/bench/round.py --million 1 --repeats 3 --methods diloco gasloc_1peer

Methods take turns, and each figure is a ratio of neighbouring runs, so it does not change when the speed of the machine
drifts. In one process a message is a copy and waits for all devices, so this is the time of the programs, not of a network.
"""

import dataclasses
import pathlib
import platform
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.table import Table

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.models._presets import of_size as model
from scape_gasloc.report._terminal import console_on
from scape_gasloc.train.mesh import prepare_devices
from scripts.bench._lib.common import save

AXIS = "worker"
NESTEROV = {"learning_rate": 0.7, "momentum": 0.9, "nesterov": True}
# Name -> the outer optimizer and the fragments of a round.
METHODS: dict[str, Callable[[], tuple[gasloc_jax.OuterOptimizer, int]]] = {
    "diloco": lambda: (gasloc_jax.diloco(axis_name=AXIS), 1),
    "diloco_int8": lambda: (gasloc_jax.diloco(axis_name=AXIS, payload_dtype=jnp.int8), 1),
    "gasloc_1peer": lambda: (_gasloc(gasloc_jax.random_pairs()), 1),
    "gasloc_2peer": lambda: (_gasloc(gasloc_jax.random_ring()), 1),
    "gasloc_1peer_bfloat16": lambda: (_gasloc(gasloc_jax.random_pairs(), payload_dtype=jnp.bfloat16), 1),
    "gasloc_1peer_int8": lambda: (_gasloc(gasloc_jax.random_pairs(), payload_dtype=jnp.int8), 1),
    "gasloc_1peer_int4": lambda: (_gasloc(gasloc_jax.random_pairs(), payload_dtype=jnp.int4), 1),
    "gasloc_1peer_fragments4": lambda: (_gasloc(gasloc_jax.random_pairs()), 4),
    "local_sgd": lambda: (gasloc_jax.local_sgd(AXIS), 1),
    "spice": lambda: (_gasloc(gasloc_jax.random_ring(peers=4), payload_density=0.09), 1),
    "local_gossip": lambda: (gasloc_jax.local_gossip(gasloc_jax.random_pairs(), AXIS), 1),
    "local_dadam": lambda: (gasloc_jax.local_dadam(gasloc_jax.random_pairs(), AXIS), 1),
    "noloco": lambda: (gasloc_jax.noloco(topology=gasloc_jax.random_pairs(), axis_name=AXIS), 1),
}


def _gasloc(topology: gasloc_jax.Topology, **options: Any) -> gasloc_jax.OuterOptimizer:
    return gasloc_jax.gasloc(optax.sgd(**NESTEROV), topology, AXIS, **options)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Timing of exchanges and rounds."""

    million: float = 4.0
    """Size of the model, a byte-level Llama with 4 layers, in millions of parameters."""
    workers: int = 8
    """Number of workers, each on a virtual device."""
    local_steps: int = 4
    """Inner steps of a round, each on one sequence of 32 bytes."""
    repeats: int = 15
    """Number of turns, in each of which every method runs one exchange and one round."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to time in addition to diloco."""
    out: pathlib.Path | None = None
    """JSON file for the figures."""


class Timed:
    """Rounds of one method, to be timed."""

    def __init__(self, settings: Settings, name: str):
        config = model(settings.million)
        outer, fragments = METHODS[name]()
        mesh = gasloc_jax.make_mesh(settings.workers, devices=jax.devices()[: settings.workers])
        local = gasloc_jax.make_local_step(models.loss_fn(config), optax.adamw(1e-3))
        self.run = gasloc_jax.make_round(local, outer, mesh, fragments=fragments)
        params = models.init_params(config, 0)
        self.bytes = self.run.wire_bytes(params)
        rng, shape = np.random.default_rng(0), (settings.workers, settings.local_steps, 1, 33)
        self.batches = self.run.place({"tokens": rng.integers(0, 257, shape, np.int32)})
        self.steps = settings.local_steps
        self.state = self.run.init(params)
        # Compile everything before the first measurement.
        self.round()
        self.exchange()

    def round(self) -> float:
        """Seconds of a whole round."""
        start = time.perf_counter()
        self.state, _ = jax.block_until_ready(self.run(self.state, self.batches, self.steps))
        return time.perf_counter() - start

    def exchange(self) -> float:
        """Seconds of the exchange of a round."""
        state, _ = jax.block_until_ready(self.run.local(self.state, self.batches, self.steps))
        start = time.perf_counter()
        self.state = jax.block_until_ready(self.run.exchange(state))
        return time.perf_counter() - start


def main(settings: Settings) -> dict[str, Any]:
    unknown = [name for name in settings.methods if name not in METHODS]
    if unknown or settings.repeats < 1 or settings.workers < 2 or settings.local_steps < 1:
        raise SystemExit(
            f"methods must be among {', '.join(METHODS)}, workers at least 2, repeats and local_steps at least 1; got "
            f"{unknown or 'known methods'}, {settings.workers}, {settings.repeats}, {settings.local_steps}."
        )
    keep_heap()
    prepare_devices(settings.workers)
    names = list(dict.fromkeys(["diloco", *settings.methods]))
    print(f"{len(names)} methods: compiling, then {settings.repeats} rounds of each ...", flush=True)
    timed = {name: Timed(settings, name) for name in names}
    secs: dict[str, dict[str, list[float]]] = {name: {"exchange": [], "round": []} for name in names}
    for _ in range(settings.repeats):
        for name, method in timed.items():
            secs[name]["exchange"].append(method.exchange())
            secs[name]["round"].append(method.round())
    size = models.num_params(model(settings.million))
    result: dict[str, Any] = {
        "params": size, "workers": settings.workers, "local_steps": settings.local_steps,
        "repeats": settings.repeats, "python": platform.python_version(), "jax": jax.__version__, "methods": {},
    }  # fmt: skip
    table = Table(
        title=f"{size / 1e6:.1f} M parameters, {settings.workers} workers, {jax.devices()[0].device_kind}"
    )
    for column in ("method", "exchange ms", "to diloco", "round ms", "to diloco", "MB sent"):
        table.add_column(column, justify="left" if column == "method" else "right")
    for name in names:
        figures: dict[str, Any] = {"wire_bytes": timed[name].bytes}
        cells = [name]
        for part in ("exchange", "round"):
            ratio = np.array(secs[name][part]) / np.array(secs["diloco"][part])
            figures |= {
                f"{part}_ms": float(np.median(secs[name][part]) * 1e3),
                f"{part}_ratio": float(np.median(ratio)),
                f"{part}_ratio_min": float(ratio.min()),
                f"{part}_ratio_max": float(ratio.max()),
            }
            cells.append(f"{figures[f'{part}_ms']:.1f}")
            cells.append(f"{np.median(ratio):.2f} ({ratio.min():.2f} .. {ratio.max():.2f})")
        result["methods"][name] = figures
        table.add_row(*cells, f"{figures['wire_bytes'] / 1e6:.1f}")
    console_on(width=120).print(table)
    if settings.out:
        save(settings.out, result, indent=2)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
