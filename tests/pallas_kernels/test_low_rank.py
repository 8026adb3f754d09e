"""The low-rank split and join against NumPy in float64: in plain JAX, and by the interpreted kernels."""

import functools

import jax
import numpy as np
import pytest
import scipy.linalg

from pallas_kernels.low_rank import arg_specs, join_tiles, split_tiles
from tests.pallas_kernels.triton_on_cpu import needs_triton
from tests.quick_compile import quickest_compile  # noqa: F401

FORMS = {"xla": {"implementation": "xla"}, "triton": {"implementation": "triton", "interpret": True}}
every_form = pytest.mark.parametrize(
    "form", ["xla", pytest.param("triton", marks=[needs_triton, pytest.mark.long])]
)
small_shapes = pytest.mark.parametrize("name", ["odd_tail", "narrow"])


def random_arrays(call):
    rng = np.random.default_rng(0)

    def one(like):
        if like.dtype != np.float32:
            return rng.integers(0, 4 if like.dtype == bool else 256, like.shape).astype(like.dtype)
        return rng.uniform(0.5 if 1 in like.shape[1:] else -1, 1, like.shape).astype(np.float32)

    return [one(like) for like in call.arrays]


def rotated(x):
    block = 8 if x.shape[-1] % 16 else 16
    return (x.reshape(-1, block) @ scipy.linalg.hadamard(block) / block**0.5).reshape(x.shape)


def product(left, right):
    return left.astype(np.float64) @ right.swapaxes(1, 2)


def assert_close(got, want):
    assert (got.shape, got.dtype) == (want.shape, np.float32)
    np.testing.assert_allclose(got, want, rtol=0, atol=2e-6 * np.abs(want).max())


@every_form
@small_shapes
def test_split_matches_reference(name, form):
    x, left, right, sizes = random_arrays(arg_specs.SPLIT[name])
    x[0, 3], x[1, :, 5], x[1, -1] = 0, 0, 0
    x[1, -1, -1] = 1  # alone in its row, and in the last tile
    rest, rows, columns = jax.jit(functools.partial(split_tiles, **FORMS[form]))(x, left, right, sizes)
    want = np.pad((x - product(left, right)) / sizes, ((0, 0), (0, 0), (0, -x.shape[2] % 8)))
    assert_close(rest, rotated(want))
    np.testing.assert_array_equal(rows, x.any(2), strict=True)
    np.testing.assert_array_equal(columns, x.any(1), strict=True)


@every_form
@small_shapes
@pytest.mark.parametrize("bits", [1, 2, 4])
def test_join_matches_reference(name, form, bits):
    left, right, sizes, rows, columns, _, steps, *plus = random_arrays(arg_specs.JOIN[name])
    short = sizes.shape[2]
    levels = np.random.default_rng(1).integers(0, 2**bits, (*rows.shape, 8 // bits, -(-short // 8) * bits))
    codes = sum(levels[:, :, i] << bits * i for i in range(8 // bits)).astype(np.uint8)
    join = jax.jit(functools.partial(join_tiles, bits=bits, **FORMS[form]))
    x, squares, power = join(left, right, sizes, rows, columns, codes, steps, *plus)
    numbers = (levels.reshape(*rows.shape, -1) - (2**bits - 1) / 2) * steps + sum(plus)
    rest, is_used = rotated(numbers)[..., :short] * sizes, rows[:, :, None] & columns[:, None]
    want = np.where(is_used, product(left, right) + rest, 0)
    assert_close(x, want)
    assert not np.asarray(x)[~is_used].any()
    assert_close(squares, np.square(want).sum((1, 2)))
    assert_close(power, np.square(rest).sum(1))


@pytest.mark.long
@needs_triton
def test_triton_kernel_works_under_vmap():
    x, *others = random_arrays(arg_specs.SPLIT["narrow"])
    got, want = (
        jax.vmap(lambda x, f=f: split_tiles(x, *others, **f))(np.stack([x, -x])) for f in FORMS.values()
    )
    assert_close(got[0], np.asarray(want[0]))
