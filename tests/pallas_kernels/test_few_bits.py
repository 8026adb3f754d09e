"""Entries told by a few bits: against the same in NumPy, and how much is lost."""

import jax.numpy as jnp
import numpy as np
import pytest

from _scape_common.codecs.few_bits import STEPS, from_bits, hadamard, hadamard_transform, to_bits


def told(x: np.ndarray, bits: int) -> np.ndarray:
    """The middle of the step in which each entry lies; the outermost steps have no end."""
    step = STEPS[bits] * np.abs(x).mean(axis=1, keepdims=True)
    half = 2 ** (bits - 1)
    return (np.clip(np.floor(x / step), -half, half - 1) + 0.5) * step


@pytest.mark.sampled
@pytest.mark.parametrize("bits", STEPS)
def test_dominant_first_entry_is_sent_as_a_float(bits):
    """The others are told as if it were not there. In the last row it is one of them."""
    x = np.random.default_rng(0).standard_normal((3, 64)).astype(np.float32)
    x[:2, 0] = [1e4, -50]
    message, sent = to_bits(jnp.asarray(x), bits)
    np.testing.assert_array_equal(from_bits(message, bits), sent)
    np.testing.assert_allclose(sent[:2, 0], x[:2, 0], rtol=2**-8)
    np.testing.assert_allclose(sent[:2, 1:], told(x[:2, 1:].astype(np.float64), bits), rtol=2**-7)
    np.testing.assert_allclose(sent[2:], told(x[2:].astype(np.float64), bits), rtol=2**-7)


@pytest.mark.parametrize(("bits", "lost"), [(1, 0.363), (2, 0.119), (4, 0.0117)])
def test_quantization_matches_numpy(bits, lost):
    x = (
        np.random.default_rng(0).standard_normal((64, 1024)).astype(np.float32)
        * np.logspace(-9, 9, 64)[:, None]
    )
    message, sent = to_bits(jnp.asarray(x, jnp.float32), bits)
    assert message.dtype == jnp.uint32 and message.shape == (64, bits * 32 + 1)
    arrived = np.asarray(from_bits(message, bits), np.float64)
    np.testing.assert_array_equal(arrived, sent)
    # The scale is in bfloat16, which moves the borders of the bins past a few entries.
    assert np.isclose(arrived, told(x.astype(np.float64), bits), rtol=2**-7, atol=0).mean() > 0.98
    assert (((arrived - x) ** 2).sum(1) / (x**2).sum(1)).mean() == pytest.approx(lost, rel=0.03)


@pytest.mark.long
@pytest.mark.parametrize("bits", STEPS)
def test_zero_quantizes_to_zero(bits):
    """Also a message of zeros, which is what a missing one is."""
    zeros = jnp.zeros((2, 64))
    assert not from_bits(to_bits(zeros, bits)[0], bits).any()
    assert not from_bits(jnp.zeros((2, 2 * bits + 1), jnp.uint32), bits).any()


@pytest.mark.parametrize("size", [32, 64, 2048])
def test_rotation_is_the_hadamard_product_and_self_inverse(size):
    x = np.random.default_rng(1).standard_normal((3, size)).astype(np.float32)
    there = hadamard_transform(jnp.asarray(x))
    np.testing.assert_allclose(there, x.astype(np.float64) @ hadamard(size) / size**0.5, atol=2e-5)
    np.testing.assert_allclose(hadamard_transform(there), x, atol=2e-5)
