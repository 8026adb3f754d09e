"""Implements `onebit` for W workers in NumPy float64, from `_onebit/optimizer.py`, as a reference for tests.

One row and one worker after the other.
"""

import collections
import dataclasses
from collections.abc import Sequence

import numpy as np

from tests.reference.scape import Dense, Settings, Tree, clip_own, is_dense


def hadamard(size: int) -> np.ndarray:
    """Returns the orthonormal Hadamard matrix of this size."""
    signs = [[(-1) ** (i & j).bit_count() for j in range(size)] for i in range(size)]
    return np.array(signs) / np.sqrt(size)


def one_bit(x: np.ndarray) -> np.ndarray:
    """Quantizes a row to its signs times one magnitude, which is rounded to bfloat16.

    A first entry that holds nearly all of the row is sent as a float.
    """
    signs = np.where(x >= 0, 1.0, -1.0)
    if x[0] ** 2 <= 0.9 * np.sum(x**2):
        return signs * rounded(np.mean(np.abs(x)))
    return np.concatenate([[rounded(x[0])], signs[1:] * rounded(np.mean(np.abs(x[1:])))])


def rounded(x: float) -> float:
    """Rounds to 8 bits, ties to even."""
    fraction, exponent = np.frexp(x)
    return float(np.ldexp(np.round(fraction * 256) / 256, exponent))


def moves(grads: Sequence[np.ndarray]) -> np.ndarray:
    """Returns a mask of the entries whose row and column both have a nonzero gradient on some worker."""
    has_gradient = np.any([g != 0 for g in grads], axis=0)
    return has_gradient.any(axis=1, keepdims=True) & has_gradient.any(axis=0, keepdims=True)


class OneBit(Dense):
    """Holds r^n and m of each leaf in rows of B entries. Dense leaves take AdamW steps."""

    def __init__(self, params: Tree, settings: Settings, momentum: float = 0.3, linger: int = 0):
        super().__init__(params, settings, "adamw")
        self.mu = momentum
        # The gradients of the steps for which rows and columns move.
        self.recent: collections.deque[Sequence[Tree]] = collections.deque(maxlen=linger + 1)
        in_part = dataclasses.replace(settings, density=0.5)
        self.dense = {path: is_dense(path, p.shape, in_part, by_name=True) for path, p in self.params.items()}
        self.rotate = hadamard(settings.block_size)
        self.residual = [self._zero_rows() for _ in range(settings.num_workers)]
        self.momentum = self._zero_rows()

    def _zero_rows(self) -> Tree:
        size = self.s.block_size
        in_bits = [path for path, dense in self.dense.items() if not dense]
        return {path: np.zeros((-(-self.params[path].size // size), size)) for path in in_bits}

    def _update(self, grads: Sequence[Tree], t: int) -> Tree:
        grads, self.grad_norm, self.clip_factor = clip_own(grads, self.s.clip_norm)
        self.recent.append(grads)
        whole = [path for path, dense in self.dense.items() if dense]
        update = self._adam_update({path: np.mean([g[path] for g in grads], axis=0) for path in whole}, t)
        turns = self._period(t)
        length = self.s.block_size // turns
        start = (t - 1) % turns * length
        for path, m in self.momentum.items():
            moved = np.zeros(m.shape)
            for i in range(len(m)):
                row = np.zeros(m.shape[1])
                row[start : start + length] = self._exchange_row(path, i, slice(start, start + length), grads)
                moved[i] = self.rotate @ row
            size, shape = self.params[path].size, self.params[path].shape
            moved[np.abs(moved) < 1e-9] = 0.0  # as many q as -q
            update[path] = np.sign(moved).reshape(-1)[:size].reshape(shape)
            update[path] *= moves([g[path] for of_step in self.recent for g in of_step])
        return update

    def _exchange_row(self, path: str, i: int, now: slice, grads: Sequence[Tree]) -> np.ndarray:
        """Exchanges the entries `now` of row `i`, and returns the signs q that all workers receive."""
        size = self.s.block_size
        arrived = np.zeros(now.stop - now.start)
        for residual, g in zip(self.residual, grads, strict=True):
            own = g[path].reshape(-1)[i * size : (i + 1) * size]
            r = residual[path][i]
            r *= self.s.b1
            r += self.rotate @ np.pad(own, (0, size - own.size))
            sent = one_bit(r[now])
            r[now] -= sent
            arrived += sent / self.s.num_workers
        m = self.momentum[path][i, now]
        m *= self.s.b1 ** (size // len(m))
        m += arrived
        q = one_bit(arrived + self.mu * m)
        return q / abs(q[1]) if q[1] else np.sign(q)

    def _period(self, t: int) -> int:
        """Returns 1/d for step t, which starts at 1 and doubles until the end of the warm-up."""
        doublings, warmup = round(np.log2(1 / self.s.density)), self.s.density_warmup_steps
        if t == 1:
            return 1
        return 2 ** (doublings * min(t - 1, warmup) // warmup if warmup else doublings)
