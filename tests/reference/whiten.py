"""Implements `whiten` for one matrix of one worker in NumPy float64, from `_whiten/transformation.py`.

JAX is tested against this.
"""

import numpy as np


def inverse_root(factor: np.ndarray, eps: float) -> np.ndarray:
    """Computes (F + damping I)^(-1/2) by eigendecomposition, or I if F is 0."""
    values, vectors = np.linalg.eigh(factor)
    damping = eps * values.mean() + 1e-5 * np.sqrt(np.sum(values**2))
    return vectors @ np.diag((values + damping) ** -0.5) @ vectors.T if damping > 0 else np.eye(len(factor))


class Whitening:
    """Holds F, P and c of a matrix, which may have either side first."""

    def __init__(
        self,
        shape: tuple[int, int],
        *,
        decay: float = 0.95,
        eps: float = 1e-3,
        every: int = 10,
        is_embedding: bool = False,
    ):
        self.decay, self.eps, self.every, self.is_embedding = decay, eps, every, is_embedding
        self.factor, self.root = np.zeros((min(shape),) * 2), np.eye(min(shape))
        self.columns = np.zeros(max(shape))
        self.steps = 0

    def step(self, gradient: np.ndarray) -> np.ndarray:
        """Updates the statistics, and returns the whitened gradient."""
        is_tall = gradient.shape[0] > gradient.shape[1]
        whitened = self._whiten_wide(np.asarray(gradient.T if is_tall else gradient, np.float64))
        return whitened.T if is_tall else whitened

    def _whiten_wide(self, g: np.ndarray) -> np.ndarray:
        self.steps += 1
        norm = np.linalg.norm(g)
        usable = 0 < norm < np.inf
        if usable:
            self.factor = self.decay * self.factor + g @ g.T / norm**2
        if self.steps <= 4 or self.steps % self.every == 0:
            self.root = inverse_root(self.factor, self.eps)
        if not usable:
            return g
        x = self.root @ g
        x[~g.any(axis=1)] = 0
        if self.columns.any():
            x = x @ np.diag((self.columns / self.columns.mean() + 0.01) ** -0.5)
        if not self.is_embedding:
            self.columns = 0.99 * self.columns + np.sum(g**2, axis=0) / norm**2
        return x * norm / np.linalg.norm(x)
