"""Workers that join or leave between two rounds: the mean of the parameters stays, and the run goes on."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.helpers import assert_bit_equal, long

PAYLOADS = {"float32": None, "int8": jnp.int8}


def loss_fn(params, batch):
    return jnp.mean((batch @ params["w"] - 1.0) ** 2) + jnp.mean(params["v"] ** 2)


def params():
    rng = np.random.default_rng(0)
    return {
        "w": rng.standard_normal((6, 4)).astype(np.float32),
        "v": rng.standard_normal((3,)).astype(np.float32),
    }


def make(workers, payload="float32", topology=None, **options):
    outer = gj.gasloc(
        topology=topology or gj.random_pairs(),
        axis_name="worker",
        payload_dtype=PAYLOADS[payload],
        payload_block_size=32,
    )
    mesh = gj.make_mesh(workers, devices=jax.devices()[:workers])
    return gj.make_round(gj.make_local_step(loss_fn, optax.adamw(1e-2)), outer, mesh, **options)


def trained(run, rounds=3, state=None, seed=1):
    state = run.init(params()) if state is None else state
    rng = np.random.default_rng(seed)
    for _ in range(rounds):
        batches = rng.standard_normal((run.num_workers, 2, 5, 6)).astype(np.float32)
        state, metrics = run(state, batches, 2)
    return state, metrics


def means(tree):
    return jax.tree.map(lambda x: np.asarray(x, np.float64).mean(0), tree)


@pytest.mark.parametrize(
    ("before", "after", "payload"),
    [
        (2, 3, "int8"),
        *(pytest.param(*x, marks=long) for x in ((4, 3, "float32"), (2, 1, "int8"), (1, 2, "int8"))),
    ],
)
def test_the_mean_model_stays(before, after, payload):
    old, new = make(before, payload), make(after, payload)
    state, _ = trained(old)
    held = jax.device_get(state)
    found = new.resize(held)
    got = jax.device_get(found)
    assert jax.tree.map(lambda x: (x.shape, x.dtype), got) == jax.tree.map(
        lambda x: (x.shape, x.dtype), jax.device_get(new.init(params()))
    )
    assert_bit_equal(jax.device_get(old.resize(held)), held)
    for name, x in means(held.params).items():
        np.testing.assert_allclose(means(got.params)[name], x, rtol=0, atol=3e-7)
    if after > before:
        # A copy of worker 0's momentum would move the mean model in every later round.
        momenta = (optax.tree.get(x.outer, "trace")["w"] for x in (got, held))
        np.testing.assert_allclose(*map(means, momenta), rtol=1e-5, atol=1e-7)
        for name, x in held.params.items():
            np.testing.assert_array_equal(got.params[name][:before], x)
            np.testing.assert_allclose(
                got.params[name][before:],
                np.broadcast_to(x.mean(0), got.params[name][before:].shape),
                atol=3e-7,
            )
    twins = np.arange(after) % before
    assert_bit_equal(got.inner, jax.tree.map(lambda x: x[twins], held.inner))
    assert got.round.tolist() == [3] * after
    _, metrics = trained(new, 2, found, seed=2)
    assert np.isfinite(np.asarray(metrics["loss"])).all()


def test_the_progress_of_leaving_workers_is_merged_or_dropped():
    """A worker whose data or machine was bad should leave nothing behind."""
    held, smaller = jax.device_get(trained(make(4))[0]), make(2)
    merged, dropped = (jax.device_get(smaller.resize(held, drift=x).params) for x in ("merge", "drop"))
    np.testing.assert_allclose(means(merged)["w"], means(held.params)["w"], rtol=0, atol=3e-7)
    assert_bit_equal(dropped, jax.tree.map(lambda x: x[:2], held.params))
    assert np.abs(means(dropped)["w"] - means(held.params)["w"]).max() > 1e-5
    with pytest.raises(ValueError, match="drift must be"):
        smaller.resize(held, drift="lose")


def test_residuals_of_a_compressed_mean_are_kept():
    """In the compressed mean of all workers the residual is mass: dropped, the mean model would lose what was trained."""
    old, new = make(4, "int8", gj.complete()), make(2, "int8", gj.complete())
    held = jax.device_get(trained(old)[0])
    got = jax.device_get(new.resize(held))
    for x, y in zip(held.outer.residual, got.outer.residual, strict=True):
        size = min(x.shape[-1], y.shape[-1])
        assert np.abs(x).max() > 0
        np.testing.assert_allclose(
            y.mean(0)[..., :size], x.mean(0)[..., :size], rtol=0, atol=1e-6 * np.abs(x).max()
        )
        assert not x[..., size:].any() and not y[..., size:].any()  # padding


def test_resizing_works_with_fragments_and_delays():
    options = {"delay": 1, "fragments": 2, "stacked": lambda path: path == "w"}
    old, new = make(4, **options), make(2, **options)
    held = jax.device_get(trained(old)[0])
    got = jax.device_get(new.resize(held))
    for tree, other in ((held.params, got.params), (held.anchor, got.anchor)):
        for name, x in means(tree).items():
            np.testing.assert_allclose(means(other)[name], x, rtol=0, atol=3e-7)
    _, metrics = trained(new, 3, new.resize(held), seed=2)
    assert np.isfinite(np.asarray(metrics["loss"])).all()
