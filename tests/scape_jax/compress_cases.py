"""Gradients for the tests of `compress` in JAX and in PyTorch, and their comparison with the reference."""

import numpy as np


def gradients(shape, steps, seed=0):
    """(steps, W, K, m, n): noise with unequal columns, and a strong direction on each side."""
    rng = np.random.default_rng(seed)
    *lead, m, n = steps, *shape
    draw = rng.standard_normal
    strong = draw((*lead, m, 1)) * draw((shape[1], 1, n)) + draw((shape[1], m, 1)) * draw((*lead, 1, n))
    return np.float32(0.01 * (3 * strong + draw((*lead, m, n)) * np.geomspace(0.3, 3, n)))


def assert_nearly_all_close(actual, desired):
    """A number on the border of two codes may fall on either side in float32, and takes its row or column along.

    Cholesky QR of the first, nearly dependent sketches also amplifies rounding errors. A wrong rule is off by 0.1 or more.
    """
    assert actual.shape == desired.shape
    np.testing.assert_array_equal(np.isnan(actual), np.isnan(desired))
    errors, size = np.abs(actual - desired), np.sqrt(np.nanmean(desired**2))
    assert np.nanmedian(errors) <= 1e-3 * size and np.nanquantile(errors, 0.9) <= 0.05 * size
