"""Implements SCAPE's compensated rule for W workers in NumPy float64 as a reference for tests."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from tests.reference.scape import Settings, Tree, _Method, adams, clip_own, sent

MAX_TAU = 255
BLOCK = 16


def quantize_int8(x: np.ndarray) -> np.ndarray:
    """Rounds the signed roots of each block's values to whole numbers. Twice its largest power of two would be 127."""
    result = np.zeros_like(x)
    for start in range(0, len(x), BLOCK):
        block = x[start : start + BLOCK]
        if block.any():
            step = 2 ** np.floor(np.log2(np.abs(block).max())) / 8064
            result[start : start + BLOCK] = (
                np.sign(block) * np.round(np.sqrt(np.abs(block) / step)) ** 2 * step
            )
    return result


class Compensated(_Method):
    """Keeps apart what the library adds up in one buffer.

    r is the sum of a worker's gradients that it has not sent, m the moment of the entries that the last step sent, and c
    what the moment left behind in the others. Algorithm 1's residual is e^n = (1-b1) r^n + c. All are flat.
    """

    def __init__(
        self, params: Tree, settings: Settings, score: Callable = lambda moment, tau: np.abs(moment)
    ):
        super().__init__(params, settings)
        self.score, self.length = score, round(1 / settings.density)
        flat_zeros = lambda: {path: np.zeros(p.size) for path, p in self.params.items()}  # noqa: E731
        self.m, self.c, self.r = (
            flat_zeros(),
            flat_zeros(),
            [flat_zeros() for _ in range(settings.num_workers)],
        )
        self.tau = {path: 1 + x for path, x in flat_zeros().items()}
        self.pending = {path: np.arange(0, p.size, self.length) for path, p in self.params.items()}
        self.exchanges = 0

    def count_exchanges(self, t: int) -> int:
        """Returns the entries of a window that step t sends."""
        return math.floor(self.length ** max(0, 1 - (t - 1) / max(self.s.density_warmup_steps, 1)) + 0.5)

    def _update(self, grads: Sequence[Tree], t: int) -> Tree:
        s, b1, update = self.s, self.s.b1, {}
        grads, self.grad_norm, self.clip_factor = clip_own(grads, self.s.clip_norm)
        for path, p in self.params.items():
            m, c, tau = self.m[path], self.c[path], self.tau[path]
            totals = [r[path] + g[path].reshape(-1) for r, g in zip(self.r, grads, strict=True)]
            if self.dense[path]:
                on, ghat = np.ones(p.size, bool), np.mean(totals, axis=0)
            else:
                on, ghat = self._exchange_all(path, [x + c / (1 - b1) for x in totals], t)
            m_t, length = b1 * m + (1 - b1) * ghat, np.minimum(tau, np.sqrt(tau / (1 - b1)))
            update[path] = np.where(on, adams(m, m_t, ghat / length, t, s), 0.0).reshape(p.shape)
            self.m[path], self.c[path] = np.where(on, m_t, 0.0), np.where(on, 0.0, c + b1 * m)
            self.tau[path], self.mask[path] = (
                np.where(on, 1, np.minimum(tau + 1, MAX_TAU)),
                on.reshape(p.shape),
            )
            for r, x in zip(self.r, totals, strict=True):
                r[path] = np.where(on, 0.0, x)
        self.exchanges += self.count_exchanges(t)
        return update

    def _exchange_all(self, path: str, values: list[np.ndarray], t: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns which entries of a leaf this step sends, and their means."""
        b1, m, times = self.s.b1, self.m[path], self.count_exchanges(t)
        on, ghat = np.zeros(m.size, bool), np.zeros(m.size)
        for j in range(1, times + 1):
            at = self.pending[path]
            is_new = ~on[at]  # a short window runs out of entries
            moments = [b1 * m + (1 - b1) * np.where(on, ghat, x) for x in values]
            taus = np.where(on, 1, self.tau[path])
            mean = self._mean([np.where(is_new, x[at], 0.0) for x in values])
            on[at], ghat[at[is_new]] = True, mean[is_new]
            scores = [np.where(on & (j < times), -np.inf, self.score(x, taus)) for x in moments]
            self.pending[path] = self._select(scores, self.exchanges + j)
        return on, ghat

    def _mean(self, values: list[np.ndarray]) -> np.ndarray:
        if len(values) == 1:
            return values[0]
        encode = quantize_int8 if self.s.payload_dtype == "int8" else lambda x: sent(x, self.s.payload_dtype)
        return encode(np.mean([encode(x) for x in values], axis=0))

    def _select(self, scores: list[np.ndarray], exchange: int) -> np.ndarray:
        """Returns each window's best entry. In the j-th exchange of the run, worker n selects in shard (n + j) mod W."""
        starts, workers = range(0, scores[0].size, self.length), len(scores)
        per_shard, selected = math.ceil(len(starts) / workers), []
        for window, start in enumerate(starts):
            candidates = scores[(window // per_shard - exchange) % workers][start : start + self.length]
            selected.append(start + np.flatnonzero(candidates == candidates.max())[-1])
        return np.array(selected)
