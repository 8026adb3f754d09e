"""Implements `compress` for a stack of matrices in NumPy float64, from the equations in `plain.compress_step`.

JAX and examples/torch_hook.py are tested against this.
"""

import math

import numpy as np


def sign(number: int) -> float:
    """Hashes an integer to +1 or -1 by MurmurHash3's finalizer."""
    x = number % 2**32
    x = (x ^ x >> 16) * 0x85EBCA6B % 2**32
    x = (x ^ x >> 13) * 0xC2B2AE35 % 2**32
    return -1.0 if x >> 31 else 1.0


def _round_scale(scale: np.ndarray) -> np.ndarray:
    """Rounds to a power of sqrt(2) that fits into a byte, or to 0."""
    exponent = np.round(2 * np.log2(scale + 1e-300))
    return np.where(exponent > -128, 2 ** (exponent / 2), 0.0)


def _quantize_factor(x: np.ndarray, scales: np.ndarray) -> np.ndarray:
    """Quantizes and dequantizes each row of `x / scales` with 15 levels."""
    step = _round_scale(abs(x / scales).max(-1, keepdims=True, initial=0) / 6.3) * scales
    return step * np.clip(np.floor(x / (step + 1e-300) + 0.499), -7, 7)


def _quantize_block(x: np.ndarray, height: int, bits: int) -> np.ndarray:
    """Quantizes and dequantizes a block of the remainder, which counts as padded with zeros to `height` rows."""
    columns = _round_scale(np.sqrt(np.sum(x**2, 0) / height))
    rows = np.sqrt(np.sum(x**2, 1) / (np.sum(columns**2) or np.inf))
    step, half = np.outer(_round_scale({1: 1.596, 2: 0.996, 4: 0.45}[bits] * rows), columns), 2 ** (bits - 1)
    return step * (np.clip(np.floor(x / (step + 1e-300)), -half, half - 1) + 0.5)


def _basis_and_scales(sketch: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Runs shifted Cholesky QR on normalized columns, and returns Q and the root of R's relative diagonal."""
    norms, rank = np.linalg.norm(sketch, axis=1, keepdims=True), sketch.shape[2]
    unit = sketch / (norms + 1e-300)
    lower = np.linalg.cholesky(unit.mT @ unit + 1e-4 * np.eye(rank))
    power = norms * np.linalg.diagonal(lower)[:, None]
    return unit @ np.linalg.inv(lower).mT, np.sqrt(
        power * rank / (power.sum(2, keepdims=True) + 1e-30) + 1e-4
    )


def _probe(side: int, rank: int) -> np.ndarray:
    return 1e-3 / math.sqrt(side) * np.reshape([sign(i) for i in range(side * rank)], (side, rank))


class Compress:
    """Holds the state of all workers for gradients (W, K, m, n) with m >= n, which are the whole model.

    Attributes:
      across, down: the sketches Z and Y.
      power: the unused vector of a stored state.
      blocks: the number of blocks of rows in a matrix. The blocks of all matrices are dealt to their owners in equal runs.
    """

    def __init__(self, shape: tuple[int, int, int, int], bits: int):
        workers, count, m, n = shape
        r, s = min(2 * (n // 32), 32), min(2 * math.ceil(n / 32), 48)
        self.bits, self.count, self.usual_norm, self.residual = bits, 0, 0.0, np.zeros(shape)
        self.across, self.down, self.power = (
            np.zeros((count, n, r)),
            np.zeros((count, m, s)),
            np.zeros((count, n)),
        )
        row_bytes = (r // 2 + 1 if r else 0) + math.ceil(n / 8) * bits + 1

        def shard_bytes(blocks: int) -> int:
            return math.ceil(count * blocks / workers) * (math.ceil(m / blocks) * row_bytes + n)

        self.blocks = min(range(1, workers + 1), key=shard_bytes)

    def step(self, grads: np.ndarray) -> np.ndarray:
        """Takes one step, and returns the gradient that the optimizer receives."""
        workers, count, m, n = grads.shape
        is_bad = ~(abs(grads) < 2.0**56)
        x = np.where(is_bad, 0.0, grads + self.residual)
        (v, v_scales), (u, u_scales) = _basis_and_scales(self.across), _basis_and_scales(self.down)
        local_a = _quantize_factor(x @ v, v_scales)
        local_b = _quantize_factor((x - local_a @ v.mT).mT @ u, u_scales)
        local_rest = x - local_a @ v.mT - u @ local_b.mT

        a, b = _quantize_factor(local_a.mean(0), v_scales), _quantize_factor(local_b.mean(0), u_scales)
        rest, errors = self._reduce_remainder(local_rest, (local_a.mean(0) - a) @ v.mT)
        owners_of_b = np.arange(count * n).reshape(count, n, 1) // math.ceil(count * n / workers)
        for worker in range(workers):
            errors[worker] += workers * u @ ((owners_of_b == worker) * (local_b.mean(0) - b)).mT

        bad_rows, bad_columns = (is_bad.any(axis, keepdims=True).any(0) for axis in (3, 2))
        rows, columns = (((4 * x**2 - local_rest**2).sum(axis, keepdims=True) > 0).any(0) for axis in (3, 2))
        mean = np.where(bad_rows & bad_columns, np.nan, (rows & columns) * (a @ v.mT + u @ b.mT + rest))
        self.residual = np.where(rows & columns, errors, x)

        if self.count < 16 or self.count % 4 == 0:
            norm = np.sqrt(np.nansum(mean**2, (1, 2), keepdims=True))
            norm[norm == 0] = np.inf
            across = mean.mT @ (a / norm + _probe(m, a.shape[2])) / norm
            down = (mean - a @ v.mT) @ (b / norm + _probe(n, b.shape[2])) / norm
            self.across, self.down = (
                0.8 * self.across + np.nan_to_num(across),
                0.8 * self.down + np.nan_to_num(down),
            )
        self.across, self.down = self.across * (columns | bad_columns).mT, self.down * (rows | bad_rows)
        self._drop_residual_after_spike(
            math.nan if is_bad.any() else math.sqrt(np.sum(np.float64(grads) ** 2) / workers)
        )
        self.count += 1
        return mean

    def _reduce_remainder(self, local: np.ndarray, correction: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns the quantized mean of the workers' remainders plus `correction`, and each worker's error."""
        workers, count, m, _ = local.shape
        height, owned = math.ceil(m / self.blocks), math.ceil(count * self.blocks / workers)
        result, errors = np.zeros(local.shape[1:]), np.zeros(local.shape)
        for number, (k, i) in enumerate(np.ndindex(count, self.blocks)):
            rows, owner = slice(i * height, (i + 1) * height), number // owned
            sent = np.array([_quantize_block(x, height, self.bits) for x in local[:, k, rows]])
            sent[owner] = local[owner, k, rows]
            mean = sent.mean(0) + correction[k, rows]
            result[k, rows] = _quantize_block(mean, height, self.bits)
            errors[:, k, rows] = local[:, k, rows] - sent
            errors[owner, k, rows] = workers * (mean - result[k, rows])
        return result, errors

    def _drop_residual_after_spike(self, norm: float) -> None:
        limit = 8 * self.usual_norm or norm
        if not norm <= limit:
            self.residual = np.zeros(self.residual.shape)
        if norm > 0:
            self.usual_norm = max(0.95 * self.usual_norm, min(norm, limit))
