"""What all contestants of race.py share, and what tells their runs apart. No JAX, no torch."""

import dataclasses
import math
import os

WORKERS = 4
LENGTH = 64
LINE = 30  # fewest steps between two lines of the log
CURVE = 6  # evaluations of a run
MUON_MOMENTUM = 0.95


def threads(workers: int = WORKERS) -> int:
    """A worker's share of the cores. By default both frameworks would take all of them in every process."""
    return max(1, len(os.sched_getaffinity(0)) // workers)


@dataclasses.dataclass(frozen=True)
class Run:
    """A contestant's run.

    Attributes:
      contestant: a key of `contestants.CONTESTANTS`.
      optimizer: adamw, muon, or the contestant's own.
      size: millions of parameters, a key of `english.SHAPES`.
      rows: sequences in a worker's step.
      rate: the peak for the layers and the head, times what the outer step makes of a steady drift. Its best value then
        hardly depends on that step, so one can be tuned after the other.
      embedding_factor: the embedding's rate over that of the layers.
      b1, b2: with Muon, of the parameters that take Adam.
      rank: of PowerSGD.
    """

    contestant: str
    optimizer: str = "adamw"
    size: float = 0.3
    rows: int = 8
    steps: int = 1020
    rate: float = 0.0113
    embedding_factor: float = 4.0
    b1: float = 0.95
    b2: float = 0.99
    weight_decay: float = 0.1
    rank: int = 0
    local_steps: int = 0
    outer_rate: float = 1.0
    outer_momentum: float = 0.0
    seed: int = 0
    workers: int = WORKERS

    def methods(self) -> set[str]:
        from scripts.bench._race.contestants import CONTESTANTS  # which needs JAX

        return CONTESTANTS[self.contestant].methods(self.optimizer)

    @property
    def inner_rate(self) -> float:
        return float(f"{self.rate * (1 - self.outer_momentum) / self.outer_rate:.3g}")

    @property
    def log_every(self) -> int:
        """Whole rounds. Every run is a multiple of it."""
        return math.lcm(LINE, self.local_steps or 1)

    @property
    def evaluate_every(self) -> int:
        return self.log_every * -(-self.steps // (self.log_every * CURVE))
