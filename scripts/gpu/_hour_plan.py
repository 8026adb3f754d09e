"""The runs of scripts/gpu/hour.py, as changes of the trainer's configurations."""

import dataclasses
import math
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from scape_gasloc.config import preset

Settings = dict[str, Any]
WORKERS = 8
_ROUNDS = {"optimizer.name": "adamw", "outer.local_steps": 10, "outer.evaluate_workers": False}
_SCAPE = {"optimizer.name": "scape", "optimizer.density": 0.1}
_COMPRESS = {"optimizer.name": "adamw", "optimizer.bits": 2}
METHODS: dict[str, Settings] = {
    "adamw": {"optimizer.name": "adamw"},
    "adams": {"optimizer.name": "adams"},
    "scape": _SCAPE,
    "scape-0.01": _SCAPE | {"optimizer.density": 0.01},
    "compress": _COMPRESS,
    "gasloc": _ROUNDS | {"outer.name": "gasloc"},
    "diloco": _ROUNDS | {"outer.name": "diloco"},
    "diloco-int4": _ROUNDS | {"outer.name": "diloco", "outer.payload_dtype": "int4"},
    "scape-paper": _SCAPE | {"optimizer.rule": "paper", "optimizer.density_warmup_fraction": 0.1},
    "onebit": {"optimizer.name": "onebit", "optimizer.density": 1.0},
    "overlap": _COMPRESS | {"optimizer.overlap": True},
}
DENSE = ("adamw", "adams")
# Name -> configuration and changes. The largest comes last, when the others have left the card's memory.
SPEED_RUNS: dict[str, tuple[str, Settings]] = {
    "llama500m": ("llama500m", {}),
    "gasloc134m": ("gasloc134m", {}),
    "gpt345m": ("gpt345m", {}),
    "llama500m-documents": ("llama500m", {"data.mask_documents": True}),
    "llama1p8b": ("llama1p8b", {}),
}
_MOST_MICRO_BATCHES = 8  # of a timed step. The configurations have up to 32, in which an update counts less.
_QUIET = {"checkpoint.every": 0, "log.tensorboard": False, "log.telemetry": False, "run.hang_secs": 0}


@dataclasses.dataclass(frozen=True)
class Size:
    """Describes a Llama and its batches. `rate` is the first learning rate to try."""

    n_layers: int
    width: int
    vocab_size: int
    global_batch: int
    length: int
    steps: int
    rate: float

    def shape(self) -> Settings:
        heads = max(1, self.width // 64)
        return {
            "model.n_layers": self.n_layers, "model.width": self.width, "model.ff_width": self.width // 24 * 64,
            "model.n_heads": heads, "model.vocab_size": self.vocab_size, "model.max_length": self.length,
            "data.length": self.length,
        }  # fmt: skip


# For the losses, with 17 M parameters on a GPU, and for the runs in two processes.
SIZES = {"gpu": Size(6, 384, 8192, 32, 512, 3000, 2e-3), "cpu": Size(1, 48, 320, 16, 32, 60, 8e-3)}
PAIR_SIZES = {"gpu": Size(2, 256, 320, 16, 256, 60, 1e-3), "cpu": SIZES["cpu"]}


@dataclasses.dataclass(frozen=True)
class Trial:
    """Describes one training run."""

    size: Size
    method: str
    workers: int = WORKERS

    @property
    def name(self) -> str:
        return f"loss-{self.method}-{self.size.rate:g}"

    def settings(self) -> Settings:
        """Returns the changes of a configuration, which name all that matters."""
        size, method = self.size, METHODS[self.method]
        return size.shape() | _QUIET | {
            "model.preset": "gasloc134m", "model.n_kv_heads": size.shape()["model.n_heads"],
            "run.steps": size.steps, "data.global_batch": size.global_batch, "data.accumulate": 1,
            "optimizer.whiten": False, "optimizer.b1": 0.9, "optimizer.b2": 0.95, "optimizer.weight_decay": 0.1,
            "schedule.learning_rate": size.rate, "schedule.end_learning_rate": size.rate / 10,
            "schedule.warmup_fraction": 0.05,
            "eval.every": size.steps // 10 if size.steps >= 300 else 0, "eval.batch_size": size.global_batch,
            "eval.batches": 4, "eval.final_batches": size.steps // 50, "log.every": size.steps // 10,
            "mesh.data": 1, "mesh.worker" if "outer.name" in method else "mesh.data": self.workers,
        } | method  # fmt: skip


def dense_twin(method: str) -> str:
    """Returns the dense method whose learning rate a method takes, and with whose loss it is compared."""
    return "adams" if METHODS[method]["optimizer.name"] in ("adams", "scape") else "adamw"


def best_run(method: str, runs: Mapping[str, Any]) -> Any:
    """Returns the finished run of a method with the lowest loss, or None."""
    own = [run for name, run in runs.items() if name.startswith("loss-") and run.get("method") == method]
    return min(own, key=lambda run: run.get("loss") or math.inf, default=None)


def trials(size: Size, methods: Collection[str], runs: Mapping[str, Any]) -> Iterator[Trial]:
    """Yields the trials that follow from the finished `runs`, some of which may be among these already.

    A dense method tries half and twice its best learning rate, until that stays the best. Then the others take it.
    """

    def at(method: str, factor: float) -> Trial:
        best = best_run(dense_twin(method), runs)
        rate = factor * (best["rate"] if best else size.rate)
        # The workers of a dense method compute what one does.
        return Trial(dataclasses.replace(size, rate=rate), method, 1 if method in DENSE else WORKERS)

    searches = {
        method: [at(method, factor) for factor in (1, 0.5, 2)] for method in DENSE if method in methods
    }
    for search in searches.values():
        yield from search
    for method in (x for x in methods if x not in DENSE):
        if all(trial.name in runs for trial in searches.get(dense_twin(method), ())):
            yield at(method, 1)


def speed_settings(name: str, small: Size | None) -> Settings:
    """Returns the changes by which a configuration trains as one of its workers, perhaps with a `small` model."""
    start, changes = SPEED_RUNS[name]
    config = preset(start)
    rows = config.data.global_batch // (config.mesh.workers * config.data.accumulate)
    accumulate = min(config.data.accumulate, _MOST_MICRO_BATCHES)
    settings = _QUIET | changes | {
        "data.source": "stdlib", "data.global_batch": rows * accumulate, "data.accumulate": accumulate,
        "mesh.data": 1, "mesh.worker": 1, "log.every": 1, "eval.every": 0,
    }  # fmt: skip
    settings |= (
        {"optimizer.density_warmup_fraction": 0.0}
        if config.outer.name == "none"
        else {"outer.local_steps": 4}
    )
    if small:
        settings |= small.shape() | ({} if start == "gpt345m" else {"model.n_kv_heads": 1})
    return settings
