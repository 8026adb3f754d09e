"""Whitening on one worker: the reference, the plain form and the library agree, and odd gradients do no harm."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import scape_jax
from scape_jax import plain
from scape_jax._core import matrices
from scape_jax._whiten import cost
from scape_jax._whiten import inverse_root as roots
from tests.helpers import assert_bit_equal
from tests.reference import whiten as reference_whiten

ROUNDING = 0.03  # of the root to bfloat16, 2**-9, times the ratio of its eigenvalues


def uneven(seed, *shape):
    """Gradients whose directions differ a hundredfold in strength, and whose columns tenfold."""
    *_, rows, columns = shape
    fixed = np.linalg.qr(np.random.default_rng(rows).standard_normal((rows, rows)))[0]
    noise = np.random.default_rng(seed).standard_normal(shape)
    return (fixed * np.geomspace(1, 0.01, rows) @ noise * np.geomspace(1, 0.1, columns)).astype(np.float32)


def error(actual, desired):
    return np.linalg.norm(np.asarray(actual, np.float64) - desired) / np.linalg.norm(desired)


def whitened(grads, **options):
    """(what comes out for each of the gradients, the last state)"""
    tx = scape_jax.whiten(**options)
    state, update, found = tx.init(grads[0]), jax.jit(tx.update), []
    for g in grads:
        x, state = update(g, state)
        found.append(x)
    return found, state


def test_the_plain_version_follows_the_reference():
    workers = [reference_whiten.Whitening((12, 20), every=3) for _ in range(2)]
    state = jnp.zeros((2, 12, 12)), jnp.zeros((2, 12, 12)), jnp.zeros((2, 20))
    step = jax.jit(plain.whiten_step, static_argnames="every")
    for t in range(1, 11):
        g = uneven(t, 2, 12, 20)
        x, *state = step(*state, g, t, every=3)
        assert error(x, np.stack([w.step(own) for w, own in zip(workers, g, strict=True)])) < 3e-4


def test_the_library_follows_the_plain_version_and_the_reference():
    shapes = {"wide": (12, 20), "tall": (20, 12), "stacked": (3, 8, 8), "embed": (20, 12)}
    grads = [
        {name: uneven(t, *shape) for name, shape in shapes.items()} | {"norm": uneven(t, 3, 8), "v": np.ones(3, np.float32)}
        for t in range(22)
    ]  # fmt: skip
    found, _ = whitened(grads, decay=0.9, eps=0.01)
    for name, shape in shapes.items():
        for layer in np.ndindex(shape[:-2]):
            reference = reference_whiten.Whitening(
                shape[-2:], decay=0.9, eps=0.01, is_embedding=name == "embed"
            )
            for x, g in zip(found, grads, strict=True):
                assert error(x[name][layer], reference.step(g[name][layer])) < ROUNDING, name
    state = jnp.zeros((1, 12, 12)), jnp.zeros((1, 12, 12)), jnp.zeros((1, 20))
    for t, (x, g) in enumerate(zip(found, grads, strict=True), 1):
        wanted, *state = jax.jit(plain.whiten_step)(*state, g["wide"][None], t, decay=0.9, eps=0.01)
        assert error(x["wide"], wanted[0]) < ROUNDING
        assert_bit_equal((x["norm"], x["v"]), (g["norm"], g["v"]))


def test_directions_come_out_about_equally_strong_and_the_norm_stays():
    grads = [uneven(t, 16, 64) for t in range(20)]
    found, _ = whitened(grads, eps=1e-4)
    before, after = (np.linalg.svd(np.hstack(x[10:]), compute_uv=False) for x in (grads, found))
    assert before[0] / before[-1] > 80 and after[0] / after[-1] < 2
    np.testing.assert_allclose(*(np.linalg.norm(x, axis=(1, 2)) for x in (found, grads)), rtol=1e-5)


# LAPACK's eigenvalues are off by some 4e-7 of the largest, and the smallest is 1e-5 of it.
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("form", "least"), [(roots.inverse_root_by_newton_schulz, 0.98), (roots.inverse_root_by_eigh, 0.9)]
)
@pytest.mark.parametrize(("size", "rank"), [(48, 48), (2, 2), (48, 1), (384, 1), (384, 100)])
def test_roots_match_the_reference(size, rank, form, least, monkeypatch):
    for name in ("inverse_root_by_newton_schulz", "inverse_root_by_eigh"):
        monkeypatch.setattr(roots, name, form)
    inverse_root = jax.jit(lambda *arguments: roots.inverse_root(*arguments))  # traced anew for each form
    half = np.random.default_rng(0).standard_normal((size, rank)) * np.geomspace(1, 1e-3, rank)
    factor = (half @ half.T).astype(np.float32)
    for eps in (0.0, 1e-3):
        found = np.asarray(inverse_root(factor[None], eps)[0], np.float64)
        # In every direction, also in the strong ones, in which the root is smallest.
        ratios = np.linalg.eigvals(
            found @ np.linalg.inv(reference_whiten.inverse_root(np.float64(factor), eps))
        ).real
        assert ratios.min() > least * ratios.max()


def test_only_a_cpu_decomposes_and_only_wide_matrices():
    def decomposes(size, platform):
        traced = jax.jit(roots.inverse_root).trace(jnp.ones((2, size, size)), 1e-3)
        return "syev" in traced.lower(lowering_platforms=(platform,)).as_text()

    assert decomposes(160, "cpu") and not decomposes(128, "cpu") and not decomposes(160, "cuda")


def test_matrices_are_decomposed_one_at_a_time_also_for_workers_that_share_a_device():
    """With a batch in each call, four devices on two cores stopped for good within a few steps."""
    of_workers = jax.jit(jax.vmap(roots.inverse_root_by_eigh)).trace(jnp.ones((3, 2, 160, 160)))
    (call,) = (line for line in of_workers.lower().as_text().splitlines() if "syev" in line)
    assert "(tensor<160x160xf32>) ->" in call


def test_odd_gradients_do_no_harm():
    usual = uneven(0, 16, 24)
    rank_one = np.outer(usual[:, 0], usual[0])
    gaps = usual * (np.arange(16) % 4 > 0)[:, None] * (np.arange(24) % 3 > 0)
    passing = [
        0 * usual,
        1e-30 * usual,
        1e30 * usual,
        np.where(gaps == 0, np.float32(np.inf), usual),
        np.nan * usual,
    ]
    grads = [*passing, *[rank_one] * 15, usual, gaps, *passing]
    found, state = whitened(grads)
    assert_bit_equal(found[:5] + found[-5:], 2 * passing)
    assert np.vdot(found[19], rank_one) > 0.5 * np.vdot(rank_one, rank_one), "it still points downhill"
    np.testing.assert_array_equal(found[21] == 0, gaps == 0)
    _, earlier = whitened(grads[:-5])
    assert_bit_equal((state.factor, state.columns), (earlier.factor, earlier.columns))
    assert all(np.isfinite(np.float32(x)).all() for x in jax.tree.leaves((state, found[5:-5])))


def test_flax_parameters_are_viewed_as_matrices():
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.attention = nnx.MultiHeadAttention(4, 32, decode=False, rngs=rngs)
            self.conv = nnx.Conv(8, 16, (3, 3), rngs=rngs)
            self.table = nnx.Embed(100, 32, rngs=rngs)
            self.unembed = nnx.Linear(32, 100, rngs=rngs)
            self.value_head = nnx.Linear(32, 1, rngs=rngs)

    params = nnx.to_pure_dict(nnx.state(nnx.eval_shape(lambda: Model(nnx.Rngs(0)))))
    names = ["/".join(key.key for key in path) for path, _ in jax.tree.leaves_with_path(params)]
    found = {name: kind for name, kind in zip(names, matrices.leaf_matrices(params), strict=True) if kind}
    square = matrices.Matrices(1, 32, 32, False)
    assert found == {f"attention/{name}/kernel": square for name in ("query", "key", "value", "out")} | {
        "conv/kernel": matrices.Matrices(9, 8, 16, False),
        "table/embedding": matrices.Matrices(1, 100, 32, True),
        "unembed/kernel": matrices.Matrices(1, 32, 100, False),
    }
    stacked = {"query": {"lora_b": np.ones((32, 8, 64))}, "experts": np.ones((128, 4, 16))}
    assert [kind.count for kind in matrices.leaf_matrices(stacked)] == [128, 32]
    state = jax.eval_shape(scape_jax.whiten().init, params)
    assert cost.whitening_cost(params, True).state_bytes == sum(
        x.size * x.dtype.itemsize for x in jax.tree.leaves(state[1:])
    )


@pytest.mark.parametrize("chain", ["chain", "named", "nested", "injected"])
def test_a_spike_that_is_skipped_counts_as_any_other_gradient(chain):
    """In any chain, which tells it nothing of the skip."""

    def make(decay=0.95):
        front, tx = scape_jax.whiten(decay=decay), scape_jax.adamw(0.1, skip_spike=1.0)
        if chain == "named":
            return optax.named_chain(("front", front), ("tx", tx))
        return (
            optax.chain(optax.chain(front), optax.chain(tx)) if chain == "nested" else optax.chain(front, tx)
        )

    tx = optax.inject_hyperparams(make)() if chain == "injected" else make()
    params, update = uneven(0, 8, 8), jax.jit(tx.update)
    state, alone = tx.init(params), scape_jax.whiten()
    wanted = alone.init(params)
    for t, loss in enumerate((1.0, 9.0, 1.0)):
        updates, state = update(uneven(t, 8, 8) * loss**4, state, params, value=loss)
        assert bool(updates.any()) == (loss == 1)
        _, wanted = alone.update(uneven(t, 8, 8), wanted)
    found = optax.tree.get(state, "WhitenState")
    assert int(found.count) == 3
    np.testing.assert_allclose(found.factor, wanted.factor, atol=1e-6)


@pytest.mark.parametrize(
    "wrong", [{"decay": 1.0}, {"decay": -0.1}, {"eps": -1.0}, {"eps": np.nan}, {"every": 0}, {"every": 2.5}]
)
def test_settings_out_of_range_are_refused(wrong):
    with pytest.raises(ValueError, match=f"{next(iter(wrong))} must be"):
        scape_jax.whiten(**wrong)


UNCLEAR = {
    "q_proj/w": (32, 6, 16),
    "qkv/kernel": (32, 3, 2, 16),
    "query/kernel": (32, 4, 2, 8),
    "wi": (32, 4, 96),
    "wo": (96, 32, 4),
    "conv/weight": (32, 32, 3, 3),
}
CLEAR = {
    "stem": (7, 7, 3, 16),
    "conv/kernel": (5, 2, 16),
    "lora_b": (12, 4, 32),
    "router": (24, 32, 8),
    "einsum": (4, 32, 8),
}


@pytest.mark.parametrize("name", UNCLEAR)
def test_heads_and_layers_among_the_last_axes_are_left_alone(name):
    tx, grads = (
        scape_jax.whiten(),
        {name: np.random.default_rng(0).standard_normal(UNCLEAR[name], np.float32)},
    )
    with pytest.warns(UserWarning, match=f"as they are, such as '{name}'.* optax.masked"):
        updates, _ = tx.update(grads, tx.init(grads))
    np.testing.assert_array_equal(updates[name], grads[name])


def test_thin_matrices_are_whitened():
    """A warning would be an error."""
    like = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in CLEAR.items()}
    assert len(jax.tree.leaves(jax.eval_shape(scape_jax.whiten().init, like).factor)) == len(CLEAR)
