"""Implements `compress` for a stack of matrices in NumPy float64, from the equations in `plain.compress_step`.

JAX and examples/torch_hook.py are tested against this. It imports only numpy, and the package does not import it.
"""

import math

import numpy as np


def sign(number: int) -> float:
    """Hashes an integer to +1 or -1 by MurmurHash3's finalizer."""
    x = number % 2**32
    x = (x ^ x >> 16) * 0x85EBCA6B % 2**32
    x = (x ^ x >> 13) * 0xC2B2AE35 % 2**32
    return -1.0 if x >> 31 else 1.0


def rounded(row: np.ndarray, bits: int) -> np.ndarray:
    """Quantizes and dequantizes a row with 2^bits uniform levels, whose step is a power of sqrt(2)."""
    if not row.any():
        return row
    wanted = np.abs(row).max() / 7 if bits == 4 else {1: 2.0, 2: 1.248}[bits] * np.abs(row).mean()
    step, half = 2 ** (round(2 * math.log2(wanted)) / 2), 2 ** (bits - 1)
    return step * (np.clip(np.floor(row / step), -half, half - 1) + 0.5)


def exchanged(parts: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Runs a quantized all-reduce of (W, ..., n) row by row, and returns the mean and each worker's error."""
    workers, rows = len(parts), parts.reshape(len(parts), math.prod(parts.shape[1:-1]), parts.shape[-1])
    mean, errors = np.zeros(rows.shape[1:]), np.zeros(rows.shape)
    for i in range(len(mean)):
        owner = i // math.ceil(len(mean) / workers)
        sent = np.array([row if w == owner else rounded(row, bits) for w, row in enumerate(rows[:, i])])
        mean[i] = rounded(sent.mean(0), bits)
        errors[:, i] = rows[:, i] - sent
        errors[owner, i] = workers * (sent.mean(0) - mean[i])
    return mean.reshape(parts.shape[1:]), errors.reshape(parts.shape)


def orthonormal(sketch: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Orthonormalizes a matrix's columns by Gram-Schmidt, and returns them with the diagonal of R."""
    q, lengths = sketch.copy(), np.zeros(sketch.shape[1])
    for j in range(len(lengths)):
        q[:, j] -= q[:, :j] @ (q[:, :j].T @ q[:, j])
        lengths[j] = np.linalg.norm(q[:, j])
        q[:, j] /= lengths[j]
    return q, lengths


def _relative_scale(power: np.ndarray, floor: float) -> np.ndarray:
    return np.sqrt(power * power.shape[-1] / power.sum(-1, keepdims=True) + floor)[:, None]


def _bases_and_scales(sketches: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    q, lengths = map(np.array, zip(*map(orthonormal, sketches), strict=True))
    return q, _relative_scale(lengths, 1e-4)


class Compress:
    """Holds the state of all workers for gradients (W, K, m, n) with m >= n, which are the whole model."""

    def __init__(self, shape: tuple[int, int, int, int], bits: int):
        _, count, m, n = shape
        ranks = min(2 * (n // 32), 32), min(2 * math.ceil(n / 32), 48)
        self.bits, self.count, self.usual_norm, self.residual = bits, 0, 0.0, np.zeros(shape)
        self.across, self.down = (
            np.tile(1e-6 * np.reshape([sign(i) for i in range(side * rank)], (side, rank)), (count, 1, 1))
            for side, rank in zip((n, m), ranks, strict=True)
        )
        self.power = np.full((count, n), 1e-6)
        width = 8 * math.ceil(n / 8)
        block = math.gcd(width, 16)
        hadamard = [[(-1) ** (i & j).bit_count() for j in range(block)] for i in range(block)]
        self.turn = np.kron(np.eye(width // block), np.array(hadamard) / math.sqrt(block))[:n]

    def step(self, grads: np.ndarray) -> np.ndarray:
        """Takes one step, and returns the gradient that the optimizer receives."""
        norm = math.sqrt(np.sum(np.square(grads, dtype=np.float64)) / len(grads))
        if not math.isfinite(norm):
            return np.full(grads.shape[1:], np.nan)
        x, n = grads + self.residual, grads.shape[-1]
        (v, v_size), (u, u_size) = _bases_and_scales(self.across), _bases_and_scales(self.down)
        columns = _relative_scale(self.power, 1e-2) * [sign(self.count * n + j) for j in range(n)]
        a = x @ v
        b = (x - a @ v.mT).mT @ u
        rest = x - a @ v.mT - u @ b.mT
        parts = (
            exchanged(a / v_size, 4),
            exchanged(b / u_size, 4),
            exchanged(rest / columns @ self.turn, self.bits),
        )
        is_used = (abs(x).max((0, 3))[:, :, None] > 0) & (abs(x).max((0, 2))[:, None] > 0)

        def reconstruct(which: int) -> tuple[np.ndarray, ...]:
            a, b = parts[0][which] * v_size, parts[1][which] * u_size
            rest = parts[2][which] @ self.turn.T * columns
            return is_used * (a @ v.mT + u @ b.mT + rest), a, b, rest

        (mean, a, b, rest), self.residual = reconstruct(0), reconstruct(1)[0]
        squares = np.sum(mean**2, (1, 2), keepdims=True) + 1e-300
        self.across = 0.95 * self.across + mean.mT @ a / squares + 1e-6 * v
        self.down = 0.95 * self.down + (mean - a @ v.mT) @ b / squares + 1e-6 * u
        self.power = 0.95 * self.power + np.sum(rest**2 / squares, 1) + 1e-6 / n

        limit = 8 * self.usual_norm or norm
        if norm > limit:
            self.residual = np.zeros(x.shape)
        if norm > 0:
            self.usual_norm = max(0.95 * self.usual_norm, min(norm, limit))
        self.count += 1
        return mean
