"""Warns if int8 or bfloat16 messages are too coarse for the updates, as they often are in fine-tuning.

Their quantization step is proportional to the weights. Its noise alone moves a parameter by up to a step per exchange,
so a worker's movement tells whether the updates exceed it. That needs no communication, and no change of a round's program.
"""

import functools
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from gasloc_jax._gossip.spice import Sparse
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.worker_round import RoundState, WorkerRound

_LEAST_STEPS = (
    1.5  # of movement; the noise reaches 0.5 without outer momentum, and 1.2 with a momentum of 0.9
)


class PayloadCheck:
    """Measures the movement in the first rounds, and if it is too small, once more after the warm-up.

    Attributes:
      warmup_rounds: the rounds in which small updates are no reason to warn.
    """

    def __init__(self, worker: WorkerRound, num_workers: int, in_swarm: bool = False):
        self.warmup_rounds, self._fragments, self._is_done = 16, worker.fragments.count, True
        self._before: list[np.ndarray] | None = None
        self._wait = 0
        if isinstance(worker.outer, OuterOptimizer):
            mixer, payload = worker.outer.mixer, worker.outer.mixer.payload
            self._is_sparse = isinstance(payload, Sparse)
            self._codec = payload.values if isinstance(payload, Sparse) else payload
            averages = num_workers == 1 or (mixer.averages and mixer.topology.name == "complete")
            self._is_done = self._codec.dtype not in (jnp.int8, jnp.bfloat16) or (averages and not in_swarm)

    def after_exchange(self, state: RoundState) -> None:
        """Reads a block of each leaf if it is due, which waits for the devices at most four times in a run."""
        self._wait -= 1
        if self._is_done or self._wait > 0 or isinstance(state.round, jax.core.Tracer):
            return
        leaves = [x for x in jax.tree.leaves(state.params) if x.size and x.dtype != self._codec.dtype]
        entries = self._codec.granularity if self._codec.dtype == jnp.int8 else 256
        with jax.set_mesh(None):
            local = jax.tree.map(lambda x: x.addressable_data(0), (leaves, state.round))
            blocks, (round,) = jax.device_get(_middle_blocks(local, entries))
        if self._before is None:
            self._before, self._wait = blocks, self._fragments
            return
        moved = self._median_movement(self._before, blocks, [x.size for x in leaves])
        self._before, self._wait = None, self.warmup_rounds - int(round)
        self._is_done = moved >= _LEAST_STEPS or self._wait <= 0
        if self._is_done and moved < _LEAST_STEPS:
            without = ", without a payload_density" if self._is_sparse else ""
            warnings.warn(
                f"the quantization step of payload_dtype {self._codec.dtype} is too coarse for the updates: in round "
                f"{int(round)} the parameters moved by {moved:.2g} steps, including quantization noise. Unless the learning "
                f"rate is this low only briefly, that noise harms each worker's model. Use int4{without}, whose step "
                "follows the workers' distance.",
                stacklevel=3,
            )

    def _median_movement(self, before: list[np.ndarray], after: list[np.ndarray], sizes: list[int]) -> float:
        """Returns the RMS movement in quantization steps of the median parameter, or NaN if none has moved."""
        found = []
        for old, new, size in zip(before, after, sizes, strict=True):
            step = np.abs(new).max() / 127 if self._codec.dtype == jnp.int8 else _rms(new) * 2**-7.5
            if 0 < step < np.inf and (moved := _rms(new - old)) > 0:
                found.append((moved / step, size))
        if not found:
            return np.nan
        ratios, weights = zip(*sorted(found), strict=True)
        return float(ratios[np.searchsorted(np.cumsum(weights), sum(weights) / 2)])


@functools.partial(jax.jit, static_argnums=1)
def _middle_blocks(tree: Any, entries: int) -> Any:
    def block(x: jax.Array) -> jax.Array:
        start = x[0].size // (2 * entries) * entries
        return x[0].reshape(-1)[start : start + entries].astype(jnp.float32)

    return jax.tree.map(block, tree)


def _rms(x: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(x, dtype=np.float64))))
