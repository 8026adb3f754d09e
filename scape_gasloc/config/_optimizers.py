"""Lists the optimizers, with what the trainer, the memory estimate and `plan` need to know about each."""

import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any

import scape_jax
from scape_gasloc.config._muon import muon


@dataclasses.dataclass(frozen=True)
class Spec:
    """Describes one of the trainer's optimizers. All sizes are in bytes per parameter.

    Attributes:
      build: (learning rate, **arguments) -> a scape_jax.Optimizer. It gets the settings that its signature names.
      summary: for --help.
      state_bytes: its state on a worker.
      update_bytes: what an update in float32 reads and writes at least. For SCAPE at density 0.1 and onebit, what their
        compiled programs move.
      common_bytes: the part of `state_bytes` that is replicated.
      owned_bytes: further state that is sharded over the workers.
      compresses: whether it sends less than a dense all-reduce.
      has_rows: whether its state is laid out in rows of the local shard, and so is tied to one sharding.
      needs_whole_matrices: whether its update cannot be computed shard by shard.
    """

    build: Callable[..., Any]
    summary: str
    state_bytes: float
    update_bytes: float
    common_bytes: float = 0
    owned_bytes: float = 0
    compresses: bool = True
    has_rows: bool = False
    needs_whole_matrices: bool = False

    def takes(self, argument: str) -> bool:
        return argument in inspect.signature(self.build).parameters


_topk_adamw = functools.partial(scape_jax.topk, optimizer="adamw")
_topk_adams = functools.partial(scape_jax.topk, optimizer="adams")

OPTIMIZERS = {
    "scape": Spec(scape_jax.scape, "SCAPE", 4.25, 27.6, common_bytes=0.25, has_rows=True),
    "onebit": Spec(scape_jax.onebit, "one bit per parameter", 4, 27, owned_bytes=4, has_rows=True),
    "adamw": Spec(scape_jax.adamw, "dense AdamW", 8, 28, common_bytes=8, compresses=False),
    "adams": Spec(scape_jax.adams, "dense AdamS", 4, 20, common_bytes=4, compresses=False),
    "muon": Spec(muon, "dense Muon", 4.5, 20, common_bytes=4.5, compresses=False, needs_whole_matrices=True),
    "topk_adamw": Spec(_topk_adamw, "AdamW on top-k gradients with error feedback", 12, 28, common_bytes=8),
    "topk_adams": Spec(_topk_adams, "the same with AdamS", 8, 20, common_bytes=4),
    "demo": Spec(scape_jax.demo, "DeMo", 4, 36),
    "sparseloco": Spec(scape_jax.sparseloco, "SparseLoCo with one local step", 12, 44),
    "distributed_lion": Spec(scape_jax.distributed_lion, "a majority vote on the signs of Lion", 4, 28),
}


def names_taking(argument: str) -> str:
    """Lists the optimizers that accept a setting, for error messages."""
    return " or ".join(name for name, kind in OPTIMIZERS.items() if kind.takes(argument))
