"""The GPU kernels of onebit, in Triton's interpreter, against their plain forms."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from _scape_common.codecs.few_bits import from_bits, hadamard, hadamard_transform, to_bits
from pallas_kernels.one_bit import gpu
from tests.helpers import assert_bit_equal, assert_close, long
from tests.pallas_kernels.triton_on_cpu import needs_triton

pytestmark = needs_triton
# Entries of a row, and those that travel: the usual row at both ends and in the middle, and every other row.
SIZES = pytest.mark.parametrize(
    ("row", "k"),
    [(512, 128), (4096, 32), (4096, 1024), (4096, 4096), (256, 32), (1024, 512), (2048, 256), (8192, 8192)],
)
ROWS, TAKEN = 6, (True, False, True)
WORKERS, COUNTS = 3, np.array([0, 3, 13], np.int32)


def numbers(*shape, seed=0):
    """Small whole numbers, whose sums are exact in any order. Row 1 is zero, 2 nearly constant, 3 all in its first entry."""
    x = np.random.default_rng(seed).integers(-8, 9, shape).astype(np.float32)
    x[..., 1, :], x[..., 3, 0] = 0, 8192
    x[..., 2, :] += 64
    return x


def scalars(ok=(True, True, True)):
    return np.float32([1, 0.5, 2]), np.float32([0.5, 0.25, 0]), COUNTS, np.array(ok)


def both(fn, *args, **options):
    """`fn` of each worker, (by the kernel, by plain JAX)."""
    choices = {"implementation": "triton", "interpret": True}, {"implementation": "xla"}
    return [jax.jit(jax.vmap(functools.partial(fn, **options, **choice)))(*args) for choice in choices]


@long
@SIZES
def test_encode_matches_reference(row, k):
    """The second worker skips the step: a NaN must not reach its residual, and -0.0 has to stay."""
    old, g = -numbers(WORKERS, ROWS, row), numbers(WORKERS, ROWS, row, seed=1).reshape(WORKERS, -1)[:, :-5]
    g[1, 7] = np.nan
    (new, message), wanted = both(gpu.encode, old, g, *scalars(TAKEN), k=k)
    assert_bit_equal([message[::2], new[1]], [wanted[1][::2], old[1]])
    assert_close(new, wanted[0], "model")


@long
@SIZES
def test_combine_matches_reference(row, k):
    messages = jax.jit(to_bits)(numbers(WORKERS, 4, ROWS, k).reshape(-1, k))[0].reshape(WORKERS, 4, ROWS, -1)
    old = -numbers(WORKERS, ROWS, row, seed=1)
    found, wanted = both(gpu.combine, old, messages, *scalars(TAKEN))
    assert_close(found, wanted, "exact")
    assert_bit_equal(found[0][1], old[1])


@long
@SIZES
def test_decode_matches_reference(row, k):
    rows = numbers(WORKERS, ROWS, k)
    rows[:, 4, 1:] = 0  # a first entry without a scale
    rows[:, 5, 0] = -20 * k**0.5  # one that travels as a number, and is not far above the sums of the others
    assert_bit_equal(*both(gpu.decode, jax.jit(jax.vmap(to_bits))(rows)[0], COUNTS, row=row))


@pytest.mark.parametrize(
    "shape",
    [(2, 70, 133), *(pytest.param(x, marks=long) for x in [(8193,), (2, 5000), (9001, 1), (3, 40, 5, 9)])],
)
def test_survey_matches_reference(shape):
    shares = np.reshape([0.0, 0.005, 0.5], (WORKERS, *[1] * len(shape)))
    g = -3 * np.float32(np.random.default_rng(0).random((WORKERS, *shape)) < shares)
    assert_bit_equal(*both(gpu.survey, g))


@long
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16, jnp.float16])
def test_a_non_finite_value_shows_in_the_norm_alone(dtype):
    g = numbers(WORKERS, ROWS, 256).astype(dtype)
    g[0, 1, 5], g[1, 1, 6] = np.nan, -np.inf
    (norm, flags), wanted = both(gpu.survey, g, finite=True)
    assert np.isfinite(norm).tolist() == [False, False, True] and not flags[:, 1].any()
    assert_bit_equal(flags, wanted[1])
    assert_close(*both(gpu.encode, numbers(*g.shape), g, *scalars(), k=64, finite=True), "exact")


@long
def test_the_rotation_has_the_precision_of_float32():
    """Whole numbers would not show it if one of the three parts in bfloat16 were lost."""
    g = np.random.default_rng(0).standard_normal((4, 1024)).astype(np.float32)
    left, message = gpu.encode(0 * g, g, 1, 0, 0, True, k=1024, implementation="triton", interpret=True)
    exact = np.float64(g) @ hadamard(1024) / 32
    found = np.float64(left) + np.float64(from_bits(message))
    assert np.abs(found - exact).max() <= 2 * np.abs(np.float64(hadamard_transform(g)) - exact).max()


@long
def test_derivatives_match_plain_jax():
    def slope(g, **choice):
        return jax.grad(lambda g: gpu.encode(g, g, 1.0, 0.5, 0, True, k=64, **choice)[0].sum())(g)

    assert_close(*both(slope, numbers(WORKERS, ROWS, 256)))


def test_a_named_kernel_runs_or_raises():
    with pytest.raises(NotImplementedError, match="rows of 128 entries"):
        gpu.decode(jnp.zeros((1, 2), jnp.uint32), 0, row=128, implementation="triton", interpret=True)
