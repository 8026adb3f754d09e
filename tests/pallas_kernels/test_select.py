"""Exact top-k of |x| per row against a stable NumPy sort of the bit patterns.

Denormals: the selection itself is exact for them. |x| clears the sign bit and integers are compared, so
nothing is flushed, although XLA on CPU flushes denormals to zero in every floating-point sum, product and
comparison (`test_denormals_are_ordered_by_their_bits` shows both). A score that is computed before the
selection, as SCAPE's is, is flushed there.
"""

import importlib
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from pallas_kernels.select import select, select_rows
from tests.pallas_kernels.reference_numpy import numpy_pack, numpy_select
from tests.pallas_kernels.test_rows import leaves
from tests.pallas_kernels.triton_on_cpu import needs_triton

BLOCK = 4096
ROWS, WIDTHS = 3, (1, 32, 65)
POSITIVE = np.array([0.0, 1.0, 2.0, np.inf, np.nan, 1e-45, 1e-40, 1.1754944e-38, 3.4e38], np.float32)
SPECIAL = np.concatenate([POSITIVE, -POSITIVE])

jit_select = jax.jit(select)


@st.composite
def problems(draw):
    """Rows of any bit patterns, few values (ties) or special values, with a k for each row."""
    shape = (ROWS, draw(st.sampled_from(WIDTHS)))  # few shapes: each is a compilation
    x = draw(leaves(shape))
    k = draw(hnp.arrays(np.int32, ROWS, elements=st.integers(0, shape[1])))
    valid = draw(st.none() | hnp.arrays(bool, shape))
    return x, k, valid


@pytest.mark.long
@given(problems())
def test_equals_a_stable_sort(problem):
    x, k, valid = problem
    mask = jit_select(x, k, valid)
    assert mask.dtype == bool and mask.shape == x.shape
    np.testing.assert_array_equal(mask, numpy_select(x, k, valid))


@pytest.mark.sampled
@pytest.mark.parametrize("width", [BLOCK, BLOCK + 1])
@pytest.mark.parametrize("kind", ["normal", "bfloat16 steps", "equal"])
def test_wide_rows_against_numpy(width, kind):
    x = np.random.default_rng(width).standard_normal((4, width)).astype(np.float32)
    if kind == "bfloat16 steps":
        x = np.asarray(jnp.asarray(x, jnp.bfloat16).astype(jnp.float32))
    if kind == "equal":
        x = np.full_like(x, -0.25)
    for k in (0, 1, 41, 705, width - 1, width):
        np.testing.assert_array_equal(jit_select(x, k), numpy_select(x, k))


@pytest.mark.parametrize("value", SPECIAL)
def test_equal_rows_keep_the_first_k(value):
    mask = np.asarray(jit_select(np.full((2, 33), value, np.float32), np.array([0, 5], np.int32)))
    expected = 0 if np.isnan(value) else 5
    assert mask[0].sum() == 0
    assert mask[1].nonzero()[0].tolist() == list(range(expected))


@pytest.mark.long
def test_denormals_are_ordered_by_their_bits():
    x = np.array([[1, 0x80000003, 2, 0, 0x007FFFFF, 0x80000001]], np.uint32).view(np.float32)
    for fn in (select, jit_select):
        assert np.asarray(fn(x, 3)).tolist() == [[False, True, True, False, True, False]]
    # What select must not do: on CPU a comparison of floats sees only zeros here.
    if jax.default_backend() == "cpu":
        assert not np.asarray(jax.jit(lambda v: v != 0)(x)).any()


def test_empty_input_gives_empty_output():
    assert jit_select(np.zeros((0, 32), np.float32), 3).shape == (0, 32)


def gradients(kind):
    """float32 (8, 4096), rows that occur in training, or that no guess is good for."""
    rng = np.random.default_rng(4)
    x = rng.standard_normal((8, BLOCK))
    if kind == "momentum":
        x *= np.exp(rng.standard_normal(x.shape))
    elif kind == "embedding":
        x *= rng.random(x.shape) < 0.1
    elif kind == "equal":
        x[:] = x[:, :1]
    elif kind == "powers":
        x[:] = 2.0 ** -(np.arange(BLOCK) % 149)
    elif kind == "bits":
        return rng.integers(0, 0x7F800001, x.shape, np.int32).view(np.float32)
    return x.astype(np.float32)


# Mean counts of a row of each kind. Halving the interval of bit patterns takes 14 to 18 for the first two, and 31 where
# many are equal.
@pytest.mark.long
@needs_triton
@pytest.mark.parametrize(
    ("kind", "most"),
    [("normal", 9), ("momentum", 10), ("embedding", 12), ("equal", 13), ("powers", 25), ("bits", 25)],
)
@pytest.mark.parametrize("k", [0, 41, 410, 2048, BLOCK])
def test_the_kernels_search_is_guided(kind, most, k):
    x, kernels = gradients(kind), importlib.import_module("pallas_kernels.select.triton")
    with mock.patch.object(kernels, "value", wraps=kernels.value) as value:  # called twice for each count
        words = np.asarray(select_rows(x, k, implementation="triton", interpret=True))
    assert 0 < value.call_count / 2 / len(x) < most
    np.testing.assert_array_equal(words, numpy_pack(numpy_select(x, k).reshape(-1)))
