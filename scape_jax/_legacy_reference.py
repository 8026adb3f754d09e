"""Legacy: holds the names of `reference_compress` that belong to the rule of version 0.2."""

import math

import numpy as np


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
