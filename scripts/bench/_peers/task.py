"""What both sides of peers.py share: the task of a process, its text, and how it takes its turns. No JAX, no torch."""

import argparse
import dataclasses
import json
import pathlib
import sys
import time
from collections.abc import Callable

import numpy as np

LEARNING_RATE, B1, B2, WEIGHT_DECAY = 3e-4, 0.9, 0.95, 0.1
MARK = "#turn "  # gloo prints lines of its own


@dataclasses.dataclass(frozen=True)
class Task:
    """A GPT, a worker's batch, and how this process trains it."""

    n_layers: int
    width: int
    vocab_size: int
    length: int
    batch: int
    processes: int = 1
    is_linear: bool = False  # the loss is the parameters times noise, whose gradient costs one pass
    period: int = 0  # steps after which their costs repeat, if they differ; a turn is then their mean
    pretrained: str = ""  # a model of the hub, in place of the GPT
    form: str = ""
    rank: int = 0
    port: int = 0
    weights: str = ""  # .npz with the initial parameters

    @property
    def n_heads(self) -> int:
        return self.width // 64

    def tokens(self) -> np.ndarray:
        """This worker's batch, int32 (batch, length + 1): bytes of Python source."""
        text = np.frombuffer(pathlib.Path(argparse.__file__).read_bytes(), np.uint8)
        return np.resize(text, (self.processes, self.batch, self.length + 1))[self.rank].astype(np.int32)


def serve(make_step: Callable[[Task], Callable[[], float]]) -> None:
    """For each number on standard input takes as many steps, and prints their median and mean time and the last loss."""
    step = make_step(Task(**json.loads(sys.argv[1])))

    def time_step() -> tuple[float, float]:
        began, loss = time.perf_counter(), step()
        return time.perf_counter() - began, loss

    for line in sys.stdin:
        secs, losses = zip(*(time_step() for _ in range(int(line))), strict=True)
        figures = {"median": np.median(secs), "mean": np.mean(secs), "loss": losses[-1]}
        print(MARK + json.dumps(figures | {"peak_bytes": _peak_bytes()}), flush=True)


def _peak_bytes() -> int:
    # getrusage would count the parent's memory at the fork.
    return 1024 * int(pathlib.Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
