"""Whitening's statistics, by the kernel and in plain JAX, against float64."""

import jax
import numpy as np
import pytest

from pallas_kernels._gram import LIBRARY, gram, reference
from tests.helpers import assert_bit_equal


@pytest.fixture
def kernel():
    if not LIBRARY.is_available():
        pytest.skip("there is no C compiler, or no AVX2")
    assert "@_gram_blocks" in jax.jit(gram).lower(normal(1, 2, 2)).as_text()
    return jax.jit(gram)


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def assert_statistics(found, stack):
    g = np.float64(stack.mT if stack.shape[1] > stack.shape[2] else stack)
    for actual, desired in zip(found, (g @ g.mT, np.sum(g * g, 1)), strict=True):
        assert (actual.shape, actual.dtype) == (desired.shape, np.float32)
        assert np.linalg.norm(np.float64(actual) - desired) < 1e-6 * np.linalg.norm(desired)


# Less than a vector, parts of a panel, exactly a block, and several blocks on several threads.
@pytest.mark.parametrize(("short", "long"), [(2, 3), (17, 17), (41, 193), (192, 384), (403, 777)])
def test_the_kernel_takes_either_side_first(kernel, short, long):
    for stack in (normal(3, short, long), normal(3, long, short)):
        products, squares = kernel(stack)
        assert_statistics((products, squares), stack)
        assert_bit_equal(products, products.mT)


def test_workers_that_share_a_device_keep_their_own_bits(kernel):
    stacks = normal(3, 2, 210, 200)
    stacks[1, 0, -1, -1] = np.nan
    products, squares = jax.vmap(kernel)(stacks)
    assert np.argwhere(np.isnan(squares)).tolist() == [[1, 0, 209]]
    for worker in (0, 2):
        assert_bit_equal((products[worker], squares[worker]), kernel(stacks[worker]))


@pytest.mark.parametrize("shape", [(2, 515, 520), (1, 513, 512)])
def test_the_plain_product_by_blocks_is_the_whole_one(shape):
    stack, plain = normal(*shape), jax.jit(reference.gram)
    assert_statistics(plain(stack), stack)
    lowered = (plain.trace(stack).lower(lowering_platforms=(x,)) for x in ("cpu", "cuda"))
    assert [x.as_text().count("stablehlo.dot_general") for x in lowered] == [10, 1]
