"""Defines the records that say what a method is, to a caller who picks it by name and plans its run."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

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
      point_bytes: the point at which a worker looks ahead, which lives as long as its activations.
      scratch_bytes: what its update needs for a while on a GPU; None if that is as for other methods.
      update_bytes: what an update in float32 reads and writes.
      density: the share of its entries that it sends by default.
      finetuning_rate: its learning rate for a pretrained model, over AdamW's.
      compresses: whether it sends less than a dense all-reduce.
      has_rows: whether its state is laid out in rows of the local shard, and so is tied to one sharding.
      needs_whole_matrices: whether its update cannot be computed shard by shard.
      returns_zeros: whether its program has arrays of zeros, as the update of a skipped step.
      variant: a run's settings -> the record for these, if they change its sizes.
    """

    summary: str
    build: Callable[..., Optimizer]
    settings: tuple[str, ...]
    sent_bytes: Callable[..., WireBytes]
    state_bytes: float
    replicated_bytes: float = 0
    sharded_bytes: float = 0
    point_bytes: float = 0
    scratch_bytes: float | None = None
    update_bytes: float
    density: float = 1.0
    finetuning_rate: float = 1.0
    compresses: bool = True
    has_rows: bool = False
    needs_whole_matrices: bool = False
    returns_zeros: bool = True
    variant: Callable[[Mapping[str, Any]], Method] | None = None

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
