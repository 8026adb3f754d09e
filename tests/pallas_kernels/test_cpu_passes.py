"""The CPU kernels of SPICE, AdamW and AdamS against their plain forms."""

import functools
import shutil

import jax
import numpy as np
import optax
import pytest

import scape_jax
from pallas_kernels import dense_pass, masked
from tests.helpers import assert_bit_equal, assert_close

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
WORKERS, OK = 3, np.array([True, False, True])


@pytest.fixture
def both_ways(monkeypatch):
    """(fn, *args) -> its results with the kernels and without."""

    def run(fn, *args):
        results = []
        for native in "10":
            monkeypatch.setenv("SCAPE_NATIVE", native)
            lowered = jax.jit(lambda *args: fn(*args)).lower(*args)
            assert ("@masked_" in lowered.as_text() or "@dense_pass_" in lowered.as_text()) == (native == "1")
            results.append(lowered.compile()(*args))
        return results

    return run


@pytest.mark.sampled
@pytest.mark.parametrize(("block", "k"), [(32, 0), (32, 32), (8192, 820)])
def test_top_k_with_ties_and_non_finite_values(block, k, both_ways):
    """The long rows are enough for several threads. One row has fewer numbers than it keeps."""
    x = np.random.default_rng(0).integers(-20, 21, (WORKERS, 13 * block)).astype(np.float32)
    x[:, 3::11], x[:, 5::13], x[1, 2:block], x[2] = np.nan, -np.inf, np.nan, np.sin(np.arange(13 * block))
    assert_bit_equal(*both_ways(jax.vmap(functools.partial(masked.top_k, k=k, block=block)), x))


@pytest.mark.parametrize("k", [1, 5, 51, 400])
def test_selection_from_any_distribution(k):
    rng, block = np.random.default_rng(0), 512
    x = rng.standard_normal((400, block)) * 10.0 ** (
        rng.uniform(0, 6, (400, 1)) * rng.standard_normal((400, block))
    ).clip(-30, 30)
    x = np.where(rng.random(x.shape) < rng.random((400, 1)) ** 4, 0, x).astype(np.float32)
    x[::5], x[1::5] = np.sort(abs(x[::5])), x[1::5].round()
    words, _ = jax.jit(functools.partial(masked.top_k, k=k, block=block))(x)
    ranks = np.argsort(np.argsort(-abs(x), kind="stable"))
    np.testing.assert_array_equal(np.asarray(words).view(np.uint8), np.packbits(ranks < k, bitorder="little"))


@pytest.mark.parametrize(("moments", "change"), [(1, True), (2, False)])
def test_dense_pass_matches_xla(moments, change, both_ways):
    def adam(ok, *arrays):
        return dense_pass.adam(
            dense_pass.reference.Numbers(ok, 0.5, 0.01, 0.1, 0.9, 0.1, 0.8, 0.2, 1e-3, 2, 3, change), *arrays
        )

    arrays = np.random.default_rng(0).random((2 + moments, WORKERS, 100_003), np.float32)
    ours, wanted = both_ways(jax.vmap(adam), OK, *arrays)
    assert_close(ours, wanted)
    assert_bit_equal([x[1] for x in ours], [x[1] for x in wanted])


@pytest.mark.long
@pytest.mark.parametrize("make", [scape_jax.adamw, scape_jax.adams])
def test_a_masked_decay_and_a_skipped_step_are_the_same_without_a_compiler(make, both_ways):
    tx = make(
        optax.linear_schedule(1e-2, 1e-3, 6), weight_decay=0.1, weight_decay_mask={"w": True, "b": False}
    )
    rng = np.random.default_rng(0)
    grads = {"w": rng.standard_normal((6, 9, 23), np.float32), "b": rng.standard_normal((6, 5), np.float32)}
    grads["w"][3, 4, 5] = np.nan

    def train(grads):
        params = jax.tree.map(lambda x: x[-1], grads)
        return jax.lax.scan(
            lambda held, g: (tx.apply(g, *held[::-1]), None), (params, tx.init(params)), grads
        )[0]

    assert_close(*both_ways(train, grads), "params")


def second_update(tx):
    params = {"w": jax.numpy.ones((4, 32))}
    return tx.update(params, tx.update(params, tx.init(params), params)[1], params)[0]["w"]


@pytest.mark.long
@pytest.mark.parametrize("make", [functools.partial(scape_jax.scape, block_size=32), scape_jax.adamw])
def test_rates_may_be_arrays_or_be_differentiated_at_zero(make):
    rates = np.linspace(0.1, 1, 32, dtype=np.float32)[None]
    assert_close(
        *jax.jit(lambda: (second_update(make(lambda _: rates)), rates * second_update(make(1.0))))(), "params"
    )
    slope = jax.jit(jax.grad(lambda decay: second_update(make(0.1, weight_decay=decay)).mean()))(0.0)
    assert slope == pytest.approx(-0.1)
