"""The CPU kernels of onebit against their plain forms, and how they are built."""

import functools
import logging
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from pallas_kernels import _native, one_bit, touched
from pallas_kernels.few_bits import from_bits, to_bits
from pallas_kernels.one_bit import reference
from tests.helpers import assert_bit_equal, assert_close

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
# Entries of a row, and those that travel. Rows of 4096 are enough for several threads.
SIZES = pytest.mark.parametrize(
    ("row", "k"), [(2048, 256), (32, 32), (256, 64), (4096, 4096), (one_bit.MAX_ROW, 8192)]
)
WORKERS, ROWS, COUNTS = 3, 24, np.array([0, 3, 13], np.int32)


def numbers(*shape, seed=0):
    """Small whole numbers, whose sums are exact in any order. Row 1 is zero, 2 nearly constant, 3 all in its first entry."""
    x = np.random.default_rng(seed).integers(-8, 9, shape).astype(np.float32)
    x[..., 1, :], x[..., 3, 0] = 0, 8192
    x[..., 2, :] += 64
    return x


def by_kernel(fn, *args):
    """`fn` of each worker."""
    compiled = jax.jit(jax.vmap(fn)).lower(*args).compile()
    assert 'custom_call_target="one_bit_' in compiled.as_text()
    return compiled(*args)


def plain(fn, *args, **options):
    return jax.jit(jax.vmap(functools.partial(fn, **options)))(*args)


def scalars(ok=(True, True, True)):
    return np.float32([1, 0.5, 2]), np.float32([0.5, 0.25, 0]), COUNTS, np.array(ok)


@pytest.mark.sampled
@SIZES
def test_encode_matches_reference(row, k):
    g = numbers(WORKERS, ROWS, row, seed=1).reshape(WORKERS, -1)[:, :-5]
    args = numbers(WORKERS, ROWS, row), g, *scalars()
    residual, message = by_kernel(functools.partial(one_bit.encode, k=k), *args)
    wanted_residual, wanted = plain(reference.encode, *args, k=k)
    assert_bit_equal(message, wanted)
    assert_close(residual, wanted_residual, "model")


@pytest.mark.sampled
@SIZES
def test_combine_matches_reference(row, k):
    messages = jax.jit(to_bits)(numbers(WORKERS, 4, ROWS, k).reshape(-1, k))[0].reshape(WORKERS, 4, ROWS, -1)
    args = numbers(WORKERS, ROWS, row, seed=1), messages, *scalars()
    assert_close(by_kernel(one_bit.combine, *args), plain(reference.combine, *args), "exact")


@pytest.mark.sampled
@SIZES
def test_decode_matches_reference(row, k):
    rows = numbers(WORKERS, ROWS, k)
    rows[:, 4, 1:] = 0  # a first entry without a scale
    message = jax.jit(jax.vmap(to_bits))(rows)[0]
    found = by_kernel(functools.partial(one_bit.decode, row=row), message, COUNTS)
    assert_bit_equal(found, plain(reference.decode, message, COUNTS, row=row))
    assert not found[:, 1].any() and (found[0, 3] == 1).all()


def test_a_skipped_step_leaves_the_buffers_of_that_worker():
    buffer, g = -numbers(WORKERS, ROWS, 64), np.ones((WORKERS, ROWS * 64), np.float32)
    g[1] = np.nan
    residual, message = by_kernel(
        functools.partial(one_bit.encode, k=64), buffer, g, *scalars((True, False, True))
    )
    m, _ = by_kernel(one_bit.combine, buffer, message[:, None], *scalars((True, False, True)))
    assert_bit_equal([residual[1], m[1]], [buffer[1]] * 2)
    assert (residual[2] != buffer[2]).any() and np.isfinite(from_bits(message)).all()


@pytest.mark.parametrize("share", [0.0, 0.01, 0.5])
def test_flags_match_reference(share):
    g = np.float32(np.random.default_rng(0).random((WORKERS, 2, 40, 33)) < share)
    assert_bit_equal(by_kernel(one_bit.flags_of, g), jax.vmap(touched.flags_of)(g))


def test_plain_jax_runs_for_gpus_for_long_rows_and_if_asked(monkeypatch):
    def has_kernel(row=64, platform="cpu"):
        traced = jax.jit(lambda x: one_bit.decode(x, 0, row=row)).trace(jnp.zeros((1, 3), jnp.uint32))
        return "one_bit_decode" in traced.lower(lowering_platforms=(platform,)).as_text()

    assert has_kernel() and not has_kernel(platform="cuda") and not has_kernel(2 * one_bit.MAX_ROW)
    monkeypatch.setenv("SCAPE_NATIVE", "0")
    assert not has_kernel()


@pytest.mark.long
def test_a_program_can_be_exported_and_differentiated():
    g, options = numbers(4, 64).reshape(-1), {"k": 64}
    ours, wanted = (
        lambda g, fn=fn: fn(jnp.ones((4, 64)), g, 1.0, 0.5, 0, True, **options)[0].sum()
        for fn in (one_bit.encode, reference.encode)
    )
    assert_close(jax.export.export(jax.jit(ours))(g).call(g), ours(g), "model")
    assert_close(jax.jit(jax.grad(ours))(g), jax.jit(jax.grad(wanted))(g))


def test_the_library_is_compiled_once_and_missed_with_a_warning(tmp_path, monkeypatch, caplog):
    source = tmp_path / "answer.c"
    source.write_text("int answer(void) { return 42; }")
    for cache in (source / "cannot be made", tmp_path):
        monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
        assert _native.load(source).answer() == 42
    monkeypatch.setenv("CC", "no-such-compiler")
    assert _native.load(source).answer() == 42
    source.write_text("int answer(void) { return 43; }")
    with caplog.at_level(logging.WARNING):
        assert not _native.Library(source).is_available()
    assert "no-such-compiler" in caplog.text
