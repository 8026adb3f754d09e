"""`compress` beside a dense all-reduce, on the small models with which users have met its faults."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import serialization
from jax.sharding import PartitionSpec as P

import scape_jax
from tests.helpers import long, make_mesh
from tests.scape_jax.own_steps import tree_step

pytestmark = long
EXCHANGE = scape_jax.compress("data")


def draw(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).standard_normal(shape, np.float32)


def make_step(loss_fn, tx):
    return jax.jit(tree_step(tx, loss_fn).__wrapped__)  # without donation


def train_both(loss_fn, optimizer, start, batches):
    """Returns the parameters of the dense and of the compressed run."""
    results = []
    for exchange in (scape_jax.all_reduce_gradients("data", clip_norm=None, skip_nonfinite=False), EXCHANGE):
        tx = optax.chain(exchange, optimizer)
        with jax.set_mesh(make_mesh(4)):
            params, state, step = jax.device_put(start, P()), tx.init(start), make_step(loss_fn, tx)
            for batch in batches:
                params, state, _ = jax.block_until_ready(step(params, state, batch))
        results.append(jax.device_get(params))
    return results


def test_a_light_task_in_a_shared_head_learns_as_in_the_dense_run():
    truth, weights = draw(64, 32) / 8, np.float32([[1] * 16 + [0.01] * 16])
    loss_fn = lambda w, x: jnp.mean(weights * (x @ (w - truth)) ** 2)  # noqa: E731
    results = train_both(loss_fn, optax.adam(3e-3), 0 * truth, draw(80, 64, 64))
    dense, ours = (np.sum((w - truth)[:, 16:] ** 2) for w in results)
    assert ours < 1.2 * dense


def test_queries_and_keys_of_a_fused_matrix_learn_as_in_the_dense_run():
    embedding, positions, head, start = (0.02 * draw(*x) for x in [(32, 64), (1, 8, 64), (64, 32), (64, 192)])

    def loss_fn(qkv, tokens):
        x = jax.nn.standardize(jnp.asarray(embedding)[tokens] + positions)
        q, k, v = jnp.split((x @ qkv).reshape(len(x), 8, 12, 16), 3, axis=2)
        logits = jax.nn.dot_product_attention(q, k, v, is_causal=True).reshape(x.shape) @ head
        return optax.softmax_cross_entropy_with_integer_labels(logits[:, 1:], tokens[:, :-1]).mean()

    batches = np.random.default_rng(0).zipf(1.5, (20, 32, 8)) % 32
    dense, ours = ((w - start)[:, :128] for w in train_both(loss_fn, optax.adam(3e-4), start, batches))
    assert np.sum(ours * dense) > 0.9 * np.sum(dense**2)


def test_zero_nans_loses_only_the_entries_that_are_nan():
    truth = draw(32, 32) / 6
    start = {"w": draw(32, 32, seed=1) / 6, "shift": np.zeros(32, np.float32)}
    start["w"][0] = truth[0] = 0

    def loss_fn(params, x):  # the gradient of a norm is NaN at 0
        return (
            jnp.mean((x @ (params["w"] - truth)) ** 2)
            + jnp.linalg.norm(params["shift"])
            + jnp.linalg.norm(params["w"][0])
        )

    results = train_both(loss_fn, optax.chain(optax.zero_nans(), optax.adam(1e-2)), start, draw(30, 32, 32))
    first, dense, ours = (np.sum((x["w"] - truth) ** 2) for x in (start, *results))
    assert ours < 1.5 * dense < 0.5 * first


@pytest.mark.parametrize("style", ["jit", "pmap"])
def test_a_dynamic_loss_scale_recovers_from_overflows_in_one_leaf(style):
    """The scaled gradients are exchanged, so the residual of the finite leaf would keep an outdated scale."""
    params = {"w": draw(64, 32), "gain": np.float32(0)}

    def loss_fn(params, x):
        return jnp.mean((x @ params["w"]) ** 2) + params["gain"] * x.max().astype(jnp.float16)

    def step(state, scale, x):
        scaled = lambda params, x: scale * loss_fn(params, x)  # noqa: E731
        grad_fn = (
            scape_jax.value_and_grad(scaled, axis_name="data")
            if style == "jit"
            else jax.value_and_grad(scaled)
        )
        grads, state = EXCHANGE.update(grad_fn(params, x)[1], state)
        return state, jnp.where(jnp.isfinite(optax.tree.norm(grads)), scale, scale / 4), grads["w"] / scale

    def run(step, state, scale, shape):
        for i, x in enumerate(draw(8, 64, 64)):
            if 4 <= i < 7:
                x[0, 0] = 1e5  # beyond float16, on one worker
            state, scale, grads = jax.block_until_ready(step(state, scale, x.reshape(shape)))
        return jax.device_get((scale, grads, jax.grad(loss_fn)(params, x)["w"]))

    if style == "jit":
        with jax.set_mesh(make_mesh(4)):
            scale, got, want = run(jax.jit(step), EXCHANGE.init(params), np.float32(1024), (64, 64))
    else:
        scales = np.full(4, 1024, np.float32)
        state = jax.pmap(lambda _: EXCHANGE.init(params), "data")(scales)
        scale, got, want = run(jax.pmap(step, "data"), state, scales, (4, 16, 64))
    assert np.all(scale == 16) and np.mean((got - want) ** 2) < 0.25 * np.mean(want**2)


@pytest.mark.parametrize("store", ["flax", "orbax"])
def test_a_state_of_version_0_2_gets_memory_for_kernels_that_it_sent_uncompressed(store, tmp_path):
    params, tx = {"norm1/kernel": draw(32, 32), "w": draw(32, 32)}, optax.chain(EXCHANGE, optax.adam(0.1))
    loss_fn = lambda p, x: jnp.mean((x @ p["norm1/kernel"] @ p["w"]) ** 2)  # noqa: E731

    def with_memory(state, memory):
        return state[0]._replace(memory=state[0].memory | {"norm1/kernel": memory}), state[1]

    with jax.set_mesh(make_mesh(4)):
        step = (
            make_step(loss_fn, tx)
            if store == "flax"
            else scape_jax.make_train_step(loss_fn, tx, make_mesh(4))
        )
        params, state, _ = step(params, tx.init(params), draw(8, 32))
        params, fresh = jax.device_get(params), tx.init(params)
        if store == "flax":
            restored = serialization.from_bytes(fresh, serialization.to_bytes(with_memory(state, None)))
        else:
            with ocp.StandardCheckpointer() as checkpointer:
                checkpointer.save(tmp_path / "state", with_memory(state, None))
                restored = checkpointer.restore(tmp_path / "state", fresh)
        assert restored[0].memory["norm1/kernel"] is None
        migrated = with_memory(state, fresh[0].memory["norm1/kernel"])
        got, want = (jax.device_get(step(params, x, draw(8, 32))[:2]) for x in (restored, migrated))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-4), got, want)
