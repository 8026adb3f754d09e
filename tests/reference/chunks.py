"""Implements DeMo and SparseLoCo for W workers in NumPy float64, as a reference for tests.

Sources: arXiv 2411.19870 with the optimizer released with it; arXiv 2508.15706, Algorithm 1 with H = 1. One chunk and one
worker after the other.
"""

import math
from collections.abc import Iterator, Sequence

import numpy as np

from tests.reference.scape import Settings, Tree, all_finite, clip_own, keep_of, largest, round_to_bfloat16


def is_vector(path: str, x: np.ndarray) -> bool:
    """Returns whether a leaf is a vector or a stack of them, as norm scales and biases are."""
    is_named = any(word in path for word in ("norm", "scale", "bias")) and "kernel" not in path
    return x.ndim < 2 or (is_named and min(x.shape[-2:]) <= 128)


def chunks(path: str, x: np.ndarray, s: Settings) -> Iterator[np.ndarray]:
    """Yields a view of every chunk (h, w) of a leaf, which is a stack of matrices or of vectors."""
    side = math.isqrt(s.block_size)
    matrices = x.reshape((-1, 1, *(x.shape or (1,))[-1:]) if is_vector(path, x) else (-1, *x.shape[-2:]))
    h, w = (max(d for d in range(1, side + 1) if n % d == 0) for n in matrices.shape[1:])
    for matrix in matrices:
        for i in range(0, matrix.shape[0], h):
            for j in range(0, matrix.shape[1], w):
                yield matrix[i : i + h, j : j + w]


def kept(chunk: np.ndarray, of_vector: bool, s: Settings) -> np.ndarray:
    """Returns the mask of a chunk's entries that are sent."""
    k = min(keep_of(math.isqrt(s.block_size) ** 2 if of_vector else chunk.size, s.density), chunk.size)
    return largest(np.abs(chunk).reshape(-1), k).reshape(chunk.shape)


def waves(n: int) -> np.ndarray:
    """Returns the orthonormal DCT-II matrix with exact zeros, since a rounding error's sign would move parameters."""
    out = np.array([[math.cos(math.pi * (i + 0.5) * k / n) for i in range(n)] for k in range(n)])
    out[np.abs(out) < 1e-12] = 0.0
    return out / np.linalg.norm(out, axis=1, keepdims=True)


class _Chunked:
    def __init__(self, params: Tree, settings: Settings, decay: float):
        self.s, self.decay, self.count, self.skipped = settings, decay, 0, 0
        self.params = {path: np.array(p, np.float64) for path, p in params.items()}
        self.residual = [self._zeros() for _ in range(settings.num_workers)]

    def _zeros(self) -> Tree:
        return {path: np.zeros_like(p) for path, p in self.params.items()}

    def step(self, grads: Sequence[Tree]) -> None:
        """Takes one step on all workers, each of which clips its local gradient."""
        if not all_finite(grads):
            self.skipped += 1
            return
        s = self.s
        eta = s.learning_rate(self.count) if callable(s.learning_rate) else s.learning_rate
        clipped, self.grad_norm, self.clip_factor = clip_own(grads, s.clip_norm)
        self._step(clipped, eta)
        self.count += 1

    def _step(self, grads: list[Tree], eta: float) -> None:
        raise NotImplementedError


class DeMo(_Chunked):
    """Implements DeMo, which averages the local momenta's largest DCT coefficients over the workers that sent them."""

    def __init__(self, params: Tree, settings: Settings, decay: float = 0.999):
        super().__init__(params, settings, decay)

    def _step(self, grads: list[Tree], eta: float) -> None:
        for path, theta in self.params.items():
            total, senders = np.zeros_like(theta), np.zeros_like(theta)
            for e, g in zip(self.residual, grads, strict=True):
                e[path] = np.array(self.decay * e[path] + eta * g[path])
                everything = (chunks(path, x, self.s) for x in (e[path], total, senders))
                for own, sums, count in zip(*everything, strict=True):
                    rows, cols = waves(own.shape[0]), waves(own.shape[1])
                    q = rows @ own @ cols.T
                    on = kept(q, is_vector(path, theta), self.s)
                    q = np.where(on, round_to_bfloat16(q) if self.s.payload_dtype == "bfloat16" else q, 0.0)
                    own -= rows.T @ q @ cols
                    sums += q
                    count += on
            total = np.array(total / np.maximum(senders, 1))
            for mean in chunks(path, total, self.s):
                mean[:] = np.sign(waves(mean.shape[0]).T @ mean @ waves(mean.shape[1]))
            self.params[path] = theta - eta * (total + self.s.weight_decay * theta)


class SparseLoCo(_Chunked):
    """Implements SparseLoCo, which quantizes the largest entries of each local AdamW step to four levels."""

    def __init__(self, params: Tree, settings: Settings, decay: float = 0.95, outer_rate: float = 1.0):
        super().__init__(params, settings, decay)
        self.outer_rate = outer_rate
        self.m = [self._zeros() for _ in range(settings.num_workers)]
        self.v = [self._zeros() for _ in range(settings.num_workers)]

    def _step(self, grads: list[Tree], eta: float) -> None:
        for path, theta in self.params.items():
            total, senders = np.zeros_like(theta), np.zeros_like(theta)
            for m, v, e, g in zip(self.m, self.v, self.residual, grads, strict=True):
                step = theta - self._adamw(theta, m, v, path, g[path], eta)
                e[path] = np.array(self.decay * e[path] + step)  # a number, too, is cut into chunks
                sent = np.zeros_like(theta)
                for own, out in zip(*(chunks(path, x, self.s) for x in (e[path], sent)), strict=True):
                    out[:] = kept(own, is_vector(path, theta), self.s)
                on = sent > 0
                sent[on] = quantised(e[path][on])
                e[path] -= sent
                total += sent
                senders += on
            self.params[path] = theta - self.outer_rate * total / np.maximum(senders, 1)

    def _adamw(self, theta: np.ndarray, m: Tree, v: Tree, path: str, g: np.ndarray, eta: float) -> np.ndarray:
        s, t = self.s, self.count + 1
        m[path] = s.b1 * m[path] + (1 - s.b1) * g
        v[path] = s.b2 * v[path] + (1 - s.b2) * g**2
        u = m[path] / (1 - s.b1**t) / (np.sqrt(v[path] / (1 - s.b2**t)) + s.eps)
        return theta - eta * (u + s.weight_decay * theta)


def quantised(x: np.ndarray) -> np.ndarray:
    """Quantizes each value to its sign times the mean magnitude of its group, those above or below the overall mean."""
    size = np.abs(x)
    large = size > size.mean()
    out = np.zeros_like(x)
    for on in (large, ~large):
        if on.any():
            out[on] = size[on].mean()
    return np.where(x < 0, -out, out)
