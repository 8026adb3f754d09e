"""Implements Distributed Lion (arXiv 2404.00438) in NumPy float64, treating signs of 0 as `_baselines/vote.py` does.

JAX is tested against this. It takes scalars, vectors and matrices.
"""

from collections.abc import Sequence

import numpy as np

from tests.reference.onebit import moves
from tests.reference.scape import Settings, Tree, _Method, clip_own


def coins(word: int) -> np.ndarray:
    """Returns the 32 tie-breaking signs of word number 1, 2, ... in step 1."""
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
        word = (word ^ word >> shift) * factor % 2**32
    return np.array([1.0 if word >> bit & 1 else -1.0 for bit in range(32)])


class DistributedLion(_Method):
    """Holds m^n of each worker. Words are counted through the leaves in the order of their names."""

    def __init__(self, params: Tree, settings: Settings):
        super().__init__(params, settings)
        self.momentum = [self._zeros() for _ in range(settings.num_workers)]

    def _update(self, grads: Sequence[Tree], t: int) -> Tree:
        grads, self.grad_norm, self.clip_factor = clip_own(grads, self.s.clip_norm)
        update, word = {}, 0
        for path, theta in sorted(self.params.items()):
            signs = []
            for m, g in zip(self.momentum, grads, strict=True):
                signs.append(np.sign(self.s.b1 * m[path] + (1 - self.s.b1) * g[path]))
                m[path] = self.s.b2 * m[path] + (1 - self.s.b2) * g[path]
            decided = np.zeros(theta.size)
            for start in range(0, theta.size, 32):
                word += 1
                votes = [x.reshape(-1)[start : start + 32] for x in signs]
                coin = (-1) ** (t - 1) * coins(word)[: len(votes[0])]
                lead = sum(np.where(x == 0, (-1) ** n * coin, x) for n, x in enumerate(votes) if x.any())
                decided[start : start + 32] = np.where(lead == 0, coin, np.sign(lead))
            is_matrix = theta.ndim == 2 and len(theta) > 1
            update[path] = decided.reshape(theta.shape) * (moves(signs) if is_matrix else np.any(signs))
        return update
