"""Defines the optimizer states of `onebit`, and converts them to a different number of workers."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.typing import OptState
from scape_jax._core.exchange import StepStats
from scape_jax._core.resize import reshard_flat


class OneBitState(NamedTuple):
    """Holds the state of `onebit`, for one worker (local, where W is 1) or W workers (global).

    R rows of B entries hold all quantized leaves, in order. Each worker owns R_W = ceil(R/W) rows and at least one,
    including padding. If a worker spans several devices, each has the rows of its shard.

    Attributes:
      count: int32 (), steps taken.
      residual: r, for each such leaf float32 (W, rows B): the rotated gradients not yet sent; None for the others.
      momentum: m, float32 (W, R_W, B).
      adam: optax's state of the dense leaves; None for the others.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    residual: Any
    momentum: jax.Array
    adam: Any
    stats: StepStats

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        return _resize_state(self, num_workers)


OneBitState.per_worker = ("residual", "momentum")  # type: ignore[attr-defined]
OneBitState.per_device = ("momentum",)  # type: ignore[attr-defined]


class LingeringOneBitState(NamedTuple):
    """Holds the state of `onebit` with `linger`, which adds one field to those of `OneBitState`.

    It is a type of its own, since stored states open only in a type with the same fields.

    Attributes:
      steps_left: int32 (W, rows and columns of the quantized leaves): in how many more steps each moves for the
        last gradient that it had on this worker.
    """

    count: jax.Array  # type: ignore[assignment]
    residual: Any
    momentum: jax.Array
    adam: Any
    stats: StepStats
    steps_left: jax.Array

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        # What moves for one worker moves on all.
        steps_left = jnp.tile(self.steps_left.max(axis=0), (num_workers, 1))
        return _resize_state(self._replace(steps_left=steps_left), num_workers)


LingeringOneBitState.per_worker = (*OneBitState.per_worker, "steps_left")  # type: ignore[attr-defined]
LingeringOneBitState.per_device = (*OneBitState.per_device, "steps_left")  # type: ignore[attr-defined]


def _resize_state(state: OptState, num_workers: int) -> Any:
    """Converts the state to `num_workers`, preserving the residuals' mean and resharding the momentum."""
    row = state.momentum.shape[2]
    rows = sum(x.shape[1] // row for x in jax.tree.leaves(state.residual))
    owned_rows = max(1, math.ceil(rows / num_workers))
    momentum = reshard_flat(state.momentum, owned_rows * row, num_workers)
    return state._replace(
        residual=jax.tree.map(lambda x: resize_worker_axis(x, num_workers), state.residual),
        momentum=momentum.reshape(num_workers, owned_rows, row),
    )
