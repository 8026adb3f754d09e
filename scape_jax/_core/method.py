"""Defines the records that say what a method is, to a caller who picks it by name and plans its run."""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from _scape_common.typing import Params
from scape_jax._core.chain import Optimizer
from scape_jax._core.wire import WireBytes

# The settings that every optimizer takes.
_COMMON = ("axis_name", "weight_decay", "weight_decay_mask", "clip_norm", "skip_nonfinite", "skip_spike")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Method:
    """Describes an optimizer with its exchange. All sizes are in bytes per parameter.

    Attributes:
      summary: a few words for a list of methods.
      build: (learning rate, **settings) -> the transformation.
      settings: the keywords of `build` that a run may set, beside those that all optimizers take.
      sent_bytes: (parameters, num_workers, step, **settings) -> what a worker sends in that step.
      state_bytes: its state on a worker.
      replicated_bytes: the part of `state_bytes` that is the same on all workers.
      sharded_bytes: further state, of which each worker holds a shard.
      update_bytes: what an update in float32 reads and writes.
      density: the share of its entries that it sends by default.
      finetuning_rate: its learning rate for a pretrained model, over AdamW's.
      compresses: whether it sends less than a dense all-reduce.
      has_rows: whether its state is laid out in rows of the local shard, and so is tied to one sharding.
      needs_whole_matrices: whether its update cannot be computed shard by shard.
    """

    summary: str
    build: Callable[..., Optimizer]
    settings: tuple[str, ...]
    sent_bytes: Callable[..., WireBytes]
    state_bytes: float
    replicated_bytes: float = 0
    sharded_bytes: float = 0
    update_bytes: float
    density: float = 1.0
    finetuning_rate: float = 1.0
    compresses: bool = True
    has_rows: bool = False
    needs_whole_matrices: bool = False

    def takes(self, setting: str) -> bool:
        return setting in _COMMON or setting in self.settings


class Cost(NamedTuple):
    """Holds what a stage costs one device.

    Attributes:
      state_bytes: what stays between steps.
      scratch_bytes: what a step needs for a while.
      moved_bytes: what a step reads and writes.
      operations: of a step's matrix products. With tensor cores, as many in bfloat16 take the same time.
    """

    state_bytes: int
    scratch_bytes: int
    moved_bytes: float
    operations: float


class Stage(NamedTuple):
    """Describes a transformation that comes before an optimizer.

    Attributes:
      build: (axis_name=, **settings) -> the transformation.
      cost: (a device's parameters, whether it has tensor cores) -> what it costs, by their shapes alone.
    """

    build: Callable[..., Optimizer]
    cost: Callable[[Params, bool], Cost]
