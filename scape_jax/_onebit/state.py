"""The two states of `onebit`, and what becomes of them with another number of workers."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from pallas_kernels.workers._arrays.resized import resized
from scape_jax._core.elastic import redistributed
from scape_jax._core.exchange import StepStats


class OneBitState(NamedTuple):
    """State of `onebit`, for one worker (local: W is 1 below) or W workers (global).

    R rows of B entries hold all leaves that travel in bits, in order; each worker owns R_W = ceil(R/W) and at least one, the
    last filling. If a worker spans several devices, each has rows of its own part.

    Attributes:
      count: int32 (), steps taken.
      residual: r, for each such leaf float32 (W, rows B): the rotated gradients not yet sent; None for the others.
      momentum: m, float32 (W, R_W, B).
      adam: optax's state of the leaves that travel whole; None for the others.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    residual: Any
    momentum: jax.Array
    adam: Any
    stats: StepStats

    def _resized(self, num_workers: int, block_size: int | None) -> Any:
        return _with_new_owners(self, num_workers)


OneBitState.per_worker = ("residual", "momentum")  # type: ignore[attr-defined]
OneBitState.per_device = ("momentum",)  # type: ignore[attr-defined]


class LingeringOneBitState(NamedTuple):
    """State of `onebit` with `linger`: the fields of `OneBitState`, and one more.

    It is a type of its own, since stored states open only in a type with the same fields.

    Attributes:
      steps_left: int32 (W, rows and columns of the leaves that travel in bits): in how many more steps each moves for the
        last gradient that it had on this worker.
    """

    count: jax.Array  # type: ignore[assignment]
    residual: Any
    momentum: jax.Array
    adam: Any
    stats: StepStats
    steps_left: jax.Array

    def _resized(self, num_workers: int, block_size: int | None) -> Any:
        # What moves for one worker moves on all.
        steps_left = jnp.tile(self.steps_left.max(axis=0), (num_workers, 1))
        return _with_new_owners(self._replace(steps_left=steps_left), num_workers)


LingeringOneBitState.per_worker = (*OneBitState.per_worker, "steps_left")  # type: ignore[attr-defined]
LingeringOneBitState.per_device = (*OneBitState.per_device, "steps_left")  # type: ignore[attr-defined]


def _with_new_owners(state: Any, num_workers: int) -> Any:
    """Residuals keep their mean, and the rows of the momentum go to their new owners."""
    row = state.momentum.shape[2]
    rows = sum(x.shape[1] // row for x in jax.tree.leaves(state.residual))
    owned_rows = max(1, math.ceil(rows / num_workers))
    momentum = redistributed(state.momentum, owned_rows * row, num_workers)
    return state._replace(
        residual=jax.tree.map(lambda x: resized(x, num_workers), state.residual),
        momentum=momentum.reshape(num_workers, owned_rows, row),
    )
