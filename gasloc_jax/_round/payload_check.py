"""Warns if int8 or bfloat16 messages are too coarse for the updates, as they often are in fine-tuning.

Their quantization step is proportional to the weights. Its noise alone moves a parameter by about a step per exchange,
so a worker's movement tells whether the updates exceed it. That needs no communication, and no change of a round's program.
"""

import functools
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common._compat import warn
from gasloc_jax._gossip.spice import Sparse
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.worker_round import RoundState, WorkerRound

# Noise alone moves the parameters by 0.5 steps without outer momentum, and by up to 1.2 with a momentum of 0.9.
_LEAST_STEPS = 1.5


class PayloadCheck:
    """Measures the movement once, over one exchange of each fragment.

    Attributes:
      rounds: those in which it may do so, because the learning rate is neither warming up nor nearly decayed.
    """

    def __init__(self, worker: WorkerRound, num_workers: int, in_swarm: bool = False):
        self.rounds = range(16, sys.maxsize)  # in which it may sample
        self._fragments = worker.fragments.count
        self._is_done = True
        self._before: list[np.ndarray] | None = None  # the first sample
        self._wait = 0  # exchanges until the next
        if not isinstance(worker.outer, OuterOptimizer):
            return
        mixer, payload = worker.outer.mixer, worker.outer.mixer.payload
        self._codec, self._remedy = payload, "int4, whose step follows the workers' distance"
        if isinstance(payload, Sparse):
            self._codec, self._remedy = payload.values, "int4 without a payload_density"
        elif mixer.topology.name == "complete" and not mixer.averages:
            # On this graph, int4 turns DAdam into another rule.
            self._remedy = "float32, or int4 on a sparse graph"
        sends_parameters = in_swarm or (num_workers > 1 and mixer._sends_parameters)
        self._is_done = not (sends_parameters and self._codec.dtype in (jnp.int8, jnp.bfloat16))

    def restart(self) -> None:
        """Discards a measurement under way, because the parameters are being replaced."""
        self._before, self._wait = None, 2

    def after_exchange(self, state: RoundState) -> None:
        """Samples the parameters when that is due, and warns if they moved too little. It syncs three times in a run."""
        self._wait -= 1
        if self._is_done or self._wait > 0 or isinstance(state.round, jax.core.Tracer):
            return
        leaves = [x for x in jax.tree.leaves(state.params) if x.size and x.dtype != self._codec.dtype]
        block_size = self._codec.granularity if self._codec.dtype == jnp.int8 else 256
        with jax.set_mesh(None):
            local = jax.tree.map(lambda x: x.addressable_data(0), (leaves, state.round))
            blocks, (count,) = jax.device_get(_middle_blocks(local, block_size))
        # It is too early, or time for the first sample, or time for the second, which is compared with the first.
        if (round := int(count)) < self.rounds.start:
            self._before = None
            self._wait = self.rounds.start - round
        elif self._before is None:
            self._before = blocks
            self._wait = self._fragments  # until each parameter has been exchanged once
            self._is_done = round not in self.rounds
        else:
            self._is_done = True
            moved = self._median_movement(self._before, blocks, [x.size for x in leaves])
            if moved < _LEAST_STEPS:
                warn(
                    f"the quantization step of payload_dtype {self._codec.dtype} is too coarse for the updates: in round "
                    f"{round} the parameters moved by {moved:.2g} steps, including quantization noise. Unless the learning "
                    f"rate is this low only briefly, that noise harms each worker's model. Use {self._remedy}."
                )

    def _median_movement(self, before: list[np.ndarray], after: list[np.ndarray], sizes: list[int]) -> float:
        """Returns the RMS movement in quantization steps of the median parameter, or NaN if none has moved."""
        movements = []
        for old, new, size in zip(before, after, sizes, strict=True):
            # bfloat16 has 8 significant bits, so its step is between 2^-8 and 2^-7 of a value.
            step = np.abs(new).max() / 127 if self._codec.dtype == jnp.int8 else _rms(new) * 2**-7.5
            if 0 < step < np.inf and (moved := _rms(new - old)) > 0:
                movements.append((moved / step, size))
        if not movements:
            return np.nan
        # Each leaf counts with its number of entries.
        ratios, weights = zip(*sorted(movements), strict=True)
        return float(ratios[np.searchsorted(np.cumsum(weights), sum(weights) / 2)])


@functools.partial(jax.jit, static_argnums=1)
def _middle_blocks(tree: Any, entries: int) -> Any:
    def block(x: jax.Array) -> jax.Array:
        start = x[0].size // (2 * entries) * entries
        return x[0].reshape(-1)[start : start + entries].astype(jnp.float32)

    return jax.tree.map(block, tree)


def _rms(x: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(x, dtype=np.float64))))
