"""Defines the state of an overlapped step, and what such a step tells the exchange."""

import dataclasses
from typing import NamedTuple

import jax

from _scape_common.typing import Grads, OptState


class OverlapState(NamedTuple):
    """Holds the optimizer's state, and the gradients that it has not received yet.

    Attributes:
      optimizer: the state that a step without overlap has.
      gradients: float32 (W, *shape) for each parameter, the local gradients of the last step.
      loss: float32 (), their mean loss.
      is_pending: bool (), false before the first step and after `flush`.
    """

    optimizer: OptState
    gradients: Grads
    loss: jax.Array
    is_pending: jax.Array

    per_worker = ("gradients",)  # type: ignore[misc]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Overlap:
    """Reaches the exchange as the extra argument `overlap` of an optimizer's update.

    Attributes:
      halfway, end: true scalars that become known in the middle and at the end of the forward and backward passes. The
        exchange awaits its collectives only then, which makes XLA schedule them beside the passes.
      predicts: whether the local gradient stands for the mean, so that nothing is sent.
    """

    halfway: jax.Array | None = None
    end: jax.Array | None = None
    predicts: bool = dataclasses.field(default=False, metadata={"static": True})
