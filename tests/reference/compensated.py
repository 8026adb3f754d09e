"""Implements SCAPE's compensated rule for W workers in NumPy float64 as a reference for tests."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from tests.reference.scape import Settings, Tree, _Method, adams, clip_own, sent

MAX_TAU = 255
BLOCK = 16
AGREEMENTS = np.array([0.3, 1.0, 1.7, 2.4])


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


def agreement(values: np.ndarray) -> np.ndarray:
    """Returns the level that is nearest to |sum| / norm of the workers' values (W, n)."""
    samples = values[:1] if (values == values[0]).all() else values  # Copies are one sample.
    z = np.abs(samples.sum(0)) / np.maximum(np.linalg.norm(samples, axis=0), 1e-300)
    return AGREEMENTS[np.abs(z[:, None] - AGREEMENTS).argmin(1)]


class Compensated(_Method):
    """Keeps apart what the library adds up in one buffer.

    r is the sum of a worker's gradients that it has not sent, m the moment of the entries that the last step sent, and c
    what the moment left behind in the others. Algorithm 1's residual is e^n = (1-b1) r^n + c. All are flat.
    """

    def __init__(
        self, params: Tree, settings: Settings, score: Callable = lambda moment, tau: tau * np.abs(moment)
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
        left = max(0, 1 - (t - 1) / max(self.s.density_warmup_steps, 1))
        return self.length if t == 1 else max(1, math.floor((self.length / 4) ** left + 0.5))

    def points(self, rate: float, t: int) -> list[Tree]:
        """Returns the parameters at which each worker computes its gradient for step t."""
        b1, points, share = self.s.b1, [], max(0, 0.5 - 50 / t)
        for r in self.r:
            point = {}
            for path, p in self.params.items():
                step = rate * (1 - b1) / math.sqrt(1 - self.s.b2) * self._distance(self.tau[path] - 1)
                point[path] = p - (share * step * np.sign((1 - b1) * r[path] + self.c[path])).reshape(p.shape)
            points.append(point)
        return points

    def _distance(self, tau: np.ndarray) -> np.ndarray:
        return np.minimum(tau, np.sqrt(tau / (1 - self.s.b1)))

    def _kept(self, tau: np.ndarray, t: int) -> np.ndarray:
        return 1 / (1 + min(1, 100 / t) * (1 - self.s.b1) * (tau - 1))

    def _update(self, grads: Sequence[Tree], t: int) -> Tree:
        s, b1, update = self.s, self.s.b1, {}
        grads, self.grad_norm, self.clip_factor = clip_own(grads, self.s.clip_norm)
        for path, p in self.params.items():
            m, c, tau = self.m[path], self.c[path], self.tau[path]
            totals = [r[path] + g[path].reshape(-1) for r, g in zip(self.r, grads, strict=True)]
            if self.dense[path]:
                on, ghat, z = np.ones(p.size, bool), np.mean(totals, axis=0), 1
            else:
                on, ghat, z = self._exchange_all(path, [x + c / (1 - b1) for x in totals], t)
            m_t = b1 * m + (1 - b1) * ghat
            length = 1 + max(0.5, 1 - 50 / t) * z * (self._distance(tau) - 1)
            update[path] = np.where(on, adams(m, m_t, ghat / length, t, s), 0.0).reshape(p.shape)
            self.m[path], self.c[path] = (
                np.where(on, self._kept(tau, t) * m_t, 0.0),
                np.where(on, 0.0, c + b1 * m),
            )
            self.tau[path], self.mask[path] = (
                np.where(on, 1, np.minimum(tau + 1, MAX_TAU)),
                on.reshape(p.shape),
            )
            for r, x in zip(self.r, totals, strict=True):
                r[path] = np.where(on, 0.0, x)
        self.exchanges += self.count_exchanges(t)
        return update

    def _exchange_all(self, path: str, values: list[np.ndarray], t: int) -> tuple[np.ndarray, ...]:
        """Returns which entries of a leaf this step sends, their means, and the workers' agreement on them."""
        b1, m, tau, times = self.s.b1, self.m[path], self.tau[path], self.count_exchanges(t)
        on, ghat, z = np.zeros(m.size, bool), np.zeros(m.size), np.ones(m.size)
        for j in range(1, times + 1):
            at = self.pending[path]
            is_new = ~on[at]  # a short window runs out of entries
            m_t = self._kept(tau, t) * (b1 * m + (1 - b1) * ghat)
            moments = [np.where(on, m_t, b1 * m + (1 - b1) * x) for x in values]
            taus = np.where(on, 1, tau)
            received = np.array([self._encode(np.where(is_new, x[at], 0.0)) for x in values])
            on[at], ghat[at[is_new]] = True, self._encode(received.mean(0))[is_new]
            z[at[is_new]] = agreement(received)[is_new]
            scores = [np.where(on & (j < times), -np.inf, self.score(x, taus)) for x in moments]
            self.pending[path] = self._select(scores, self.exchanges + j)
        return on, ghat, z

    def _encode(self, x: np.ndarray) -> np.ndarray:
        if self.s.num_workers == 1:
            return x
        return quantize_int8(x) if self.s.payload_dtype == "int8" else sent(x, self.s.payload_dtype)

    def _select(self, scores: list[np.ndarray], exchange: int) -> np.ndarray:
        """Returns each window's best entry. In the j-th exchange of the run, worker n selects in shard (n + j) mod W."""
        starts, workers = range(0, scores[0].size, self.length), len(scores)
        per_shard, selected = math.ceil(len(starts) / workers), []
        for window, start in enumerate(starts):
            candidates = scores[(window // per_shard - exchange) % workers][start : start + self.length]
            selected.append(start + np.flatnonzero(candidates == candidates.max())[-1])
        return np.array(selected)
