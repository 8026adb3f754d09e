"""Whitening's statistics against float64."""

import jax
import numpy as np
import pytest

from scape_jax._whiten.gram import gram


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def assert_statistics(found, stack):
    g = np.float64(stack.mT if stack.shape[1] > stack.shape[2] else stack)
    for actual, desired in zip(found, (g @ g.mT, np.sum(g * g, 1)), strict=True):
        assert (actual.shape, actual.dtype) == (desired.shape, np.float32)
        assert np.linalg.norm(np.float64(actual) - desired) < 1e-6 * np.linalg.norm(desired)


@pytest.mark.parametrize("shape", [(2, 515, 520), (1, 513, 512)])
def test_the_product_by_blocks_is_the_whole_one(shape):
    stack, plain = normal(*shape), jax.jit(gram)
    assert_statistics(plain(stack), stack)
    lowered = (plain.trace(stack).lower(lowering_platforms=(x,)) for x in ("cpu", "cuda"))
    assert [x.as_text().count("stablehlo.dot_general") for x in lowered] == [10, 1]
