"""The CPU kernels of SCAPE, AdamW and AdamS against their plain forms."""

import functools
import shutil

import jax
import numpy as np
import optax
import pytest

import scape_jax
from pallas_kernels import dense_pass, masked
from pallas_kernels._rows import Rows
from tests.helpers import assert_bit_equal, assert_close

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
WORKERS, OK = 3, np.array([True, False, True])
# The last one is enough for several threads.
SIZES = pytest.mark.parametrize(
    "rows", [Rows(75, 32, 20, 3), Rows(12 * 8192 + 1001, 8192, 820, 100)], ids=["tiny", "long"]
)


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


def leaves(rows):
    """h, g and two masks of each worker. Small whole numbers are exact and tie; most rows have the wrong number of bits."""
    rng = np.random.default_rng(0)
    h, g = rng.integers(-20, 21, (2, WORKERS, rows.size)).astype(np.float32)
    bits = rng.random((2, WORKERS, 32 * rows.words)) < rows.k / rows.block
    # As in a run. Only such rows are packed in vectors.
    bits[..., : rows.block] = rng.permutation(rows.block) < rows.k
    return h, g, *np.packbits(bits, axis=-1, bitorder="little").view(np.uint32)


@pytest.mark.sampled
@SIZES
def test_masked_passes_match_xla(rows, both_ways):
    def passes(h, g, last, words, ok):
        m, sent, squares = masked.take(h, g, last, words, rows, b1=0.75, checks=True)
        columns = masked.index_rows(words, rows.size, rows.k, block=rows.block)
        return (
            (m, sent, squares, masked.take_bytes(abs(h), words, rows)),
            (columns, masked.mask_rows(columns, rows.size, block=rows.block)),
            masked.put(h, g, last, words, sent, rows, b1=0.75, finite=False, ok=ok),
            [
                masked.move(h, words, sent, rows, eta=0.5, lam=0.25, ok=ok, change=change)
                for change in (False, True)
            ],
            [
                masked.replace(h.astype(kind), words, g[: rows.kept], rows, ok=ok)
                for kind in ("bfloat16", "float32")
            ],
        )

    assert_close(*both_ways(jax.vmap(passes), *leaves(rows), OK), "exact")


@pytest.mark.sampled
@pytest.mark.parametrize(("rows", "finite"), [(Rows(75, 32), False), (Rows(2 * 8192 + 1001, 8192), True)])
def test_selection_with_ties_and_a_non_finite_value(rows, finite, both_ways):
    h, g, last, _ = leaves(rows)
    g[:, 3::11], g[:, 5::13], h[2] = np.nan, -np.inf, np.sin(np.arange(rows.size))
    k = np.int32([[0, 1, rows.block], [rows.block // 3, 4, 9], [rows.block // 10, rows.block - 1, 2]])
    select = functools.partial(masked.select, rows=rows, b1=0.5, finite=finite)
    assert_bit_equal(*both_ways(jax.vmap(select), h, g, last, k, np.int32([0, 1, 0])))


def test_selection_from_any_distribution():
    rng, block = np.random.default_rng(0), 512
    x = rng.standard_normal((400, block)) * 10.0 ** (
        rng.uniform(0, 6, (400, 1)) * rng.standard_normal((400, block))
    ).clip(-30, 30)
    x = np.where(rng.random(x.shape) < rng.random((400, 1)) ** 4, 0, x).astype(np.float32)
    x[::5], x[1::5] = np.sort(abs(x[::5])), x[1::5].round()
    k = rng.integers(1, 2 ** rng.integers(1, 10, 400) + 1).astype(np.int32)
    words = jax.jit(functools.partial(masked.select_rows, block=block))(x, k)
    ranks = np.argsort(np.argsort(-abs(x), kind="stable"))
    np.testing.assert_array_equal(
        np.asarray(words).view(np.uint8), np.packbits(ranks < k[:, None], bitorder="little")
    )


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
