"""Simulates a run's wall time as if each worker had its own device and a link of `link.bandwidth`.

A worker's step takes the time that it takes here, where the workers of a device share it. Messages go over the links of
scape_gasloc/network after the steps, or with `outer.delay` or overlap beside them. Each worker has its own clock, and waits
for its peers only. Links inside an island cost nothing.
"""

import collections
import math
import statistics
from collections.abc import Sequence

import numpy as np

import gasloc_jax
from scape_gasloc.config import Config
from scape_gasloc.config._outer_optimizer import make_outer
from scape_gasloc.network import _collectives as collectives
from scape_gasloc.network._links import Links, Network
from scape_gasloc.train._overlap import exposed_despite_delay, hidden_secs, overlap_start

SIMULATED = "simulated_secs"  # in metrics.jsonl, summary.json and the totals of a checkpoint
_RECENT = 9  # measurements of which the median counts: a few include a compilation or a checkpoint


class LinkClock:
    """Advances each worker's simulated clock from `step` onwards, starting from and updating `totals[SIMULATED]`."""

    def __init__(self, config: Config, workers_per_device: int, step: int, totals: dict[str, float]):
        link, outer, workers = config.link, config.outer, config.linked_workers
        self._config, self._outer, self._given_secs = config, outer, link.step_secs
        self._workers_per_device, self._totals = workers_per_device, totals
        network = Network(upload_bits=link.bits_per_sec, upload_latency_secs=link.latency_secs)
        self._links = Links(network, workers)
        if outer.name == "none":  # A step is then an all-reduce among all workers.
            self._pool = gasloc_jax.complete().build(workers)
        else:
            self._pool = make_outer(config).pool(workers)
        self._never_hidden = exposed_despite_delay(config) if outer.delay else 1.0  # share of an exchange
        self._round = math.ceil(step / outer.steps_per_round)
        totals.setdefault(SIMULATED, 0.0)
        self._now = np.full(workers, totals[SIMULATED])
        self._step_secs: collections.deque[float] = collections.deque(maxlen=_RECENT)
        # The steps and bytes of advances whose time is provisional, since too few steps have been measured.
        self._provisional: list[tuple[np.ndarray, float]] = []

    def add(
        self, local_steps: int | Sequence[int], sent_bytes: float, secs: float | None
    ) -> dict[str, float]:
        """Advances the clocks by a step or round, and returns the simulated time as a metric.

        `sent_bytes` are the busiest worker's. `secs` is the measured time, or None if that includes a compilation.
        """
        steps = np.broadcast_to(local_steps, self._now.shape)
        self._provisional.append((steps, sent_bytes))
        if secs is not None:
            self._step_secs.append(secs / (steps.mean() * self._workers_per_device))
        step_secs = self._given_secs or statistics.median_low(self._step_secs or [0.0])
        before = self._now, self._round
        for counts, size in self._provisional:
            self._advance_clocks(counts, size, step_secs)
        self._totals[SIMULATED] = float(self._now.max())
        # An early step may include a compilation. So until three steps are timed, the clocks are set back, and the next
        # call simulates these steps again with a better estimate.
        if self._given_secs or len(self._step_secs) >= 3:
            self._provisional.clear()
        else:
            self._now, self._round = before
        return {SIMULATED: self._totals[SIMULATED]}

    def _advance_clocks(self, steps: np.ndarray, sent_bytes: float, step_secs: float) -> None:
        """Simulates one step or round, in which worker n takes steps[n] steps, and moves the clocks to its end."""
        delay_steps, pool = self._outer.delay, self._pool
        # If the gossip graphs are used in a fixed order, each one serves all fragments of the model before the next.
        graph = self._round // self._outer.fragments if pool.in_turn else self._round
        steps_end = self._now + steps * step_secs
        # A delayed exchange is that of the round before, and starts together with the steps.
        exchange_start = self._now if delay_steps else steps_end
        exchange_end = collectives.gossip_round(self._links, exchange_start, pool, graph, sent_bytes)
        exchange_secs = exchange_end - exchange_start
        if delay_steps:
            # The delay hides the exchange for that many steps, except for a share that is never hidden.
            beyond_delay = exchange_secs - delay_steps * step_secs
            round_end = steps_end + np.maximum(beyond_delay, exchange_secs * self._never_hidden)
        elif self._config.optimizer.overlap and self._round >= overlap_start(self._config):
            link_secs = float(np.min(exchange_secs))  # of the last worker to arrive, which does not wait
            # The simulated cluster has GPUs, whatever this run itself computes on.
            round_end = exchange_end - hidden_secs(self._config, link_secs, step_secs, on_gpu=True)
        else:
            round_end = exchange_end
        self._now, self._round = round_end, self._round + 1
