"""The runs of scripts/gpu/hour.py, in the order in which they are worth a card's time."""

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

WORKERS = 8
_ROUNDS = {"optimizer.name": "adamw", "mesh.worker": WORKERS, "mesh.data": 1, "outer.local_steps": 10}
_COMPRESS = {"optimizer.name": "adamw", "optimizer.bits": 2, "optimizer.whiten": False}
# Changes of the configuration `demo`. SCAPE has the settings of scape-demo.
METHODS: dict[str, dict[str, Any]] = {
    "adamw": {"optimizer.name": "adamw"},
    "compress": _COMPRESS,
    "overlap": _COMPRESS | {"optimizer.overlap": True},
    "onebit": {"optimizer.name": "onebit", "optimizer.density": 1.0},
    "diloco": _ROUNDS | {"outer.name": "diloco"},
    "gasloc": _ROUNDS | {"outer.name": "gasloc"},
    "scape": {"optimizer.name": "scape", "optimizer.density": 0.1, "optimizer.density_warmup_fraction": 0.1},
}


@dataclasses.dataclass(frozen=True)
class Size:
    """A byte-level Llama and its batches; `rate` is the first learning rate to try."""

    n_layers: int
    width: int
    global_batch: int
    length: int
    steps: int
    rate: float


# 32 M and 101 M parameters on a GPU; 0.12 M and 0.44 M on a CPU.
SIZES = {
    "gpu": (Size(10, 512, 64, 256, 1200, 6e-4), Size(14, 768, 64, 256, 1200, 4e-4)),
    "cpu": (Size(2, 64, 16, 64, 400, 4e-3), Size(2, 128, 16, 64, 400, 2e-3)),
}
SMALL_GPU_SIZE = Size(8, 448, 64, 256, 1200, 6e-4)  # 20 M parameters, for a card of 8 GB


@dataclasses.dataclass(frozen=True)
class Trial:
    """One training run."""

    size: Size
    method: str
    seed: int = 0

    @property
    def name(self) -> str:
        size = self.size
        return f"{size.n_layers}x{size.width}-{size.steps}steps-{self.method}-lr{size.rate:g}-seed{self.seed}"

    def settings(self) -> dict[str, Any]:
        """Changes of the configuration `demo`."""
        size, heads = self.size, self.size.width // 64
        return {
            "run.steps": size.steps, "run.seed": self.seed,
            "model.n_layers": size.n_layers, "model.width": size.width, "model.ff_width": size.width * 11 // 4,
            "model.n_heads": heads, "model.n_kv_heads": heads, "model.max_length": size.length,
            "data.global_batch": size.global_batch, "data.length": size.length,
            "schedule.learning_rate": size.rate, "schedule.end_learning_rate": size.rate / 10,
            "eval.every": size.steps // 10, "eval.batches": 16, "eval.final_batches": 16,
            "checkpoint.every": 0, "checkpoint.keep": 1,
            "log.every": size.steps // 10, "log.tensorboard": False, "log.telemetry": False,
        } | METHODS[self.method]  # fmt: skip


def trials(sizes: Sequence[Size], methods: Sequence[str], runs: Mapping[str, Any]) -> Iterator[Trial]:
    """All trials. Later ones follow from the results of earlier ones, which the caller enters into `runs` by their names.

    Short runs come first, so that a slow card gets a whole table too. Then each size gets three learning rates, a further
    one while the best is at an end (up to twice), and two more seeds at each method's best.
    """

    def loss(trial: Trial) -> float:
        return runs.get(trial.name, {}).get("loss") or math.inf

    def at(size: Size, method: str, doublings: int, seed: int = 0) -> Trial:
        return Trial(dataclasses.replace(size, rate=size.rate * 2.0**doublings), method, seed)

    def best(size: Size, method: str) -> int:
        return min((0, 1, -1, 2, -2, 3, -3), key=lambda doublings: loss(at(size, method, doublings)))

    short = dataclasses.replace(sizes[0], steps=sizes[0].steps // 4)
    yield from (Trial(short, method) for method in methods)
    for size in sizes:
        yield from (at(size, method, doublings) for doublings in (0, 1, -1) for method in methods)
        for end, further in ((1, 2), (-1, -2), (2, 3), (-2, -3)):
            yield from (at(size, method, further) for method in methods if best(size, method) == end)
        yield from (at(size, method, best(size, method), seed) for seed in (1, 2) for method in methods)
