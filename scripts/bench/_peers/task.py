"""What both sides of peers.py share: the task of a process, its text, and how it takes its turns. No JAX, no torch."""

import argparse
import dataclasses
import json
import os
import pathlib
import sys
import time
from collections.abc import Callable

import numpy as np

from scape_gasloc.launch.workers import answer, commands

LEARNING_RATE, B1, B2, WEIGHT_DECAY = 3e-4, 0.9, 0.95, 0.1


@dataclasses.dataclass(frozen=True)
class Task:
    """A GPT, a worker's batch, and how this process trains it."""

    n_layers: int = 1
    width: int = 64
    vocab_size: int = 257
    length: int = 1
    batch: int = 1
    processes: int = 1
    is_linear: bool = False  # the loss is the parameters times noise, whose gradient costs one pass
    period: int = 0  # steps after which their costs repeat, if they differ; a turn is then their mean
    pretrained: str = ""  # a model of the hub, in place of the GPT
    form: str = ""
    weights: str = ""  # .npz with the initial parameters

    @property
    def rank(self) -> int:
        return int(os.environ["JAX_PROCESS_ID"])

    @property
    def n_heads(self) -> int:
        return self.width // 64

    def tokens(self) -> np.ndarray:
        """This worker's batch, int32 (batch, length + 1): bytes of Python source."""
        text = np.frombuffer(pathlib.Path(argparse.__file__).read_bytes(), np.uint8)
        return np.resize(text, (self.processes, self.batch, self.length + 1))[self.rank].astype(np.int32)


def serve(make_step: Callable[[Task], Callable[[], float]]) -> None:
    """Takes a turn for each command, and answers with the time of a step and the last loss."""
    task = Task(**json.loads(sys.argv[1]))
    step = make_step(task)
    answer()
    for _ in commands():
        secs = []
        for _ in range(3):
            began, loss = time.perf_counter(), step()
            secs.append(time.perf_counter() - began)
        answer(secs=float(np.median(secs)), loss=loss)
