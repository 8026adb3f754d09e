"""What all contestants of race.py share, and what tells their runs apart. No JAX, no torch."""

import dataclasses
import os

WORKERS = 4
LENGTH = 64
ROUND = 30  # local steps between two exchanges; every run is a whole number of them, and logs after each
UNSHAPED = 0.0  # in place of a speed: links without limit or delay
CURVE = 6  # evaluations of a run
WEIGHT_DECAY = 0.1
DENSITY_WARMUP = 0.1  # of a run


def threads() -> int:
    """A worker's share of the cores. By default both frameworks would take all of them in every process."""
    return max(1, len(os.sched_getaffinity(0)) // WORKERS)


@dataclasses.dataclass(frozen=True)
class Run:
    """A contestant's run.

    Attributes:
      contestant: a key of `plan.CONTESTANTS`.
      size: millions of parameters, a key of `english.SHAPES`.
      rows: sequences in a worker's step.
      rate: the peak for the layers and the head.
      embedding_factor: the embedding's rate over that.
      b1, b2: of AdamW or what takes its place.
    """

    contestant: str
    size: float = 1.0
    rows: int = 4
    steps: int = 1020
    rate: float = 0.004
    embedding_factor: float = 16.0
    b1: float = 0.9
    b2: float = 0.99
    outer_rate: float = 0.0
    outer_momentum: float = 0.0
    seed: int = 0

    @property
    def evaluate_every(self) -> int:
        return ROUND * -(-self.steps // (ROUND * CURVE))
