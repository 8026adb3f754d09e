"""The checks of tests/helpers.py can fail: on a value, a dtype, a shape, a structure and a bit."""

import os

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from tests import compile_cache
from tests.helpers import assert_bit_equal, assert_close


def test_eight_cpu_devices_and_strict_promotion():
    assert jax.device_count("cpu") == 8
    with pytest.raises(ValueError, match="rank_promotion"):
        jnp.ones(3) + jnp.ones((4, 3))


def test_assert_close_accepts_what_is_inside_the_tolerance():
    assert_close({"w": jnp.full((2,), 1.0 + 5e-7)}, {"w": np.ones((2,), np.float32)})
    assert_close(jnp.float32(1.0), np.float64(1.0), dtype=jnp.float32)
    assert_close(jnp.array([jnp.nan, jnp.inf]), jnp.array([jnp.nan, jnp.inf]))


@pytest.mark.parametrize(
    ("actual", "desired", "what"),
    [
        (np.float32(1.001), np.float32(1.0), "Not equal"),
        (np.float64(1.0), np.float32(1.0), "dtype is float64, must be float32"),
        (np.ones((1, 2)), np.ones((2,)), "shape is"),
        ({"a": np.ones(1)}, {"b": np.ones(1)}, "tree is"),
        (np.float32(np.nan), np.float32(1.0), "nan location mismatch"),
    ],
)
def test_assert_close_rejects_mismatches(actual, desired, what):
    with pytest.raises(AssertionError, match=what):
        assert_close(actual, desired)


def test_exact_rejects_the_last_bit():
    one, next_up = np.float32(1.0), np.nextafter(np.float32(1.0), np.float32(2.0))
    assert_close(one, one, "exact")
    with pytest.raises(AssertionError):
        assert_close(next_up, one, "exact")


def test_bit_equal_tells_zeros_apart_and_names_the_leaf():
    zeros = {"layer": {"bias": jnp.array([1.0, 0.0])}}
    assert_bit_equal(zeros, {"layer": {"bias": np.array([1.0, 0.0], np.float32)}})
    with pytest.raises(AssertionError, match=r"\['layer'\]\['bias'\]: first unequal entry 1"):
        assert_bit_equal(zeros, {"layer": {"bias": jnp.array([1.0, -0.0])}})


def test_the_cache_keeps_the_entries_used_last_and_no_empty_one(tmp_path):
    for used, (name, size) in enumerate([("old", 6), ("new", 6), ("newest", 3), ("empty", 0)]):
        (tmp_path / f"{name}-cache").write_bytes(bytes(size))
        os.utime(tmp_path / f"{name}-cache", (used, 0))
    compile_cache.prune(tmp_path, 10)
    assert {path.name for path in tmp_path.iterdir()} == {"new-cache", "newest-cache"}
