"""The kernel that whitens small matrices, against the plain form and float64."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from pallas_kernels._whiten import LIBRARY
from scape_jax._whiten.transformation import _whiten_by_xla, _whiten_stack
from tests.helpers import assert_bit_equal
from tests.reference import whiten as reference_whiten


@pytest.fixture(autouse=True)
def has_kernel():
    if not LIBRARY.is_available():
        pytest.skip("there is no C compiler, or no AVX2")


def arguments(*shape, renews=True, decay=0.9, seed=0):
    """Those of a step in the middle of a run. The root is not symmetric, so that a wrong transpose shows."""
    random, count, (short, long) = np.random.default_rng(seed), shape[0], sorted(shape[1:])
    half = random.standard_normal((count, short, short), np.float32) / short
    state = half @ half.mT, half.astype(jnp.bfloat16), random.random((count, long), np.float32)
    return random.standard_normal(shape, np.float32), renews, decay, 0.01, *state


def assert_near(found, wanted, tolerance):
    for x, y in zip(found, wanted, strict=True):
        assert (x.shape, x.dtype) == (y.shape, y.dtype)
        assert np.linalg.norm(np.float64(x) - np.float64(y)) <= tolerance * np.linalg.norm(np.float64(y))


def test_kernel_is_used_only_for_small_matrices_on_cpu():
    def takes(*shape, platform="cpu"):
        traced = _whiten_stack.trace(*arguments(1, *shape))
        return "@_whiten_step" in traced.lower(lowering_platforms=(platform,)).as_text()

    assert takes(128, 512)
    assert not takes(129, 512) and not takes(4096, 128) and not takes(128, 512, platform="cuda")


# Less than a vector, parts of a panel, and several matrices on several threads.
@pytest.mark.parametrize("shape", [(1, 2, 3), (2, 17, 17), (2, 301, 41), (5, 128, 530)])
def test_a_step_matches_the_plain_version(shape):
    for renews, tolerance in ((False, 1e-6), (True, 1e-3)):  # a few entries of a new root round the other way
        given = arguments(*shape, renews=renews)
        assert_near(_whiten_stack(*given), jax.jit(_whiten_by_xla)(*given), tolerance)


@pytest.mark.parametrize("rank", [1, 30, 128])
def test_roots_without_damping_match_the_reference(rank):
    half = np.random.default_rng(0).standard_normal((128, rank)) * np.geomspace(1, 1e-3, rank)
    factor, (g, *_, root, columns) = half @ half.T, arguments(1, 128, 128)
    found = np.float64(_whiten_stack(0 * g, True, 0.9, 0.0, np.float32(factor[None]), root, columns)[2][0])
    wanted = reference_whiten.inverse_root(factor, 0.0)
    assert_near([found / np.linalg.norm(found)], [wanted / np.linalg.norm(wanted)], 2**-8)


def test_workers_that_share_a_device_keep_their_own_settings_and_bits():
    workers = [arguments(2, 40, 24, renews=i > 0, decay=i / 4, seed=i) for i in range(3)]
    workers[1][0][0, -1, -1] = np.nan
    found = jax.vmap(_whiten_stack)(*map(np.stack, zip(*workers, strict=True)))
    for i, own in enumerate(workers):
        assert_bit_equal(tuple(x[i] for x in found), _whiten_stack(*own))


@pytest.mark.long
def test_a_step_can_be_differentiated():
    g, *rest = arguments(1, 4, 6, renews=False)
    found, wanted = (
        jax.jit(jax.grad(lambda g, f=f: f(g, *rest)[0].sum()))(g) for f in (_whiten_stack, _whiten_by_xla)
    )
    assert_near([found], [wanted], 1e-5)
