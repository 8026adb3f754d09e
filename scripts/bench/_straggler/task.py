"""A run's plan, and its model: a byte-level Llama of 0.1 M parameters on the standard library's sources."""

import dataclasses
from typing import Literal

from scape_gasloc import models
from scripts.bench._lib import revisions

MODEL = models.LlamaConfig(
    vocab_size=257, max_length=128, n_layers=2, width=64, n_heads=2, n_kv_heads=1, ff_width=176, tied_head=True,
    dtype="float32", scan_unroll=2,
)  # fmt: skip


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """A run in rounds, with a process for each link.

    Attributes:
      links: each worker's Mbit/s.
      local_steps: of a round; with adaptive steps, the most.
      rows: sequences in a worker's step.
      step_ms: a faster worker sleeps, so that all compute equally fast, as separate machines would.
      every: rounds between two evaluations.
    """

    system: Literal["gasloc", "diloco"] = "gasloc"
    links: tuple[float, ...] = (30.0, 30.0, 30.0, 30.0)
    rounds: int = 100
    local_steps: int = 30
    rows: int = 4
    step_ms: float = 40.0
    payload: str = "float32"
    adapt: bool = False
    every: int = 5
    seed: int = 0

    def methods(self) -> set[str]:
        methods = revisions.of_rounds(self.system, self.payload)
        return methods | {"uneven steps"} if self.adapt else methods
