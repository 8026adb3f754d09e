"""`value_and_grad(...).check` is quiet about a step that is right, and reports one that differs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

from tests.helpers import assert_bit_equal, long, make_mesh, marked_long
from tests.scape_jax.own_steps import Module, batch_of, mesh_of, module_loss, numbers
from tests.scape_jax.test_value_and_grad import ours

draw = np.random.default_rng(0).standard_normal
W, X = draw((8, 8), np.float32) / 3, draw((16, 12, 8), np.float32)


def dropout(key, h):
    return h * jax.random.bernoulli(key, 0.7, h.shape)


def normalised(h):
    return (h - h.mean((0, 1), keepdims=True)) / h.std((0, 1), keepdims=True)


def recurrent(h):
    return jax.lax.scan(lambda last, now: (jnp.tanh(last @ W + now),) * 2, jnp.zeros_like(h[0]), h)[1]


HARMLESS = {
    "dropout and batch statistics": lambda key, h: dropout(key, normalised(h)),
    "dropout of tokens in a scan": lambda key, h: jax.lax.scan(
        jax.checkpoint(lambda h, key: (dropout(key, h.reshape(-1, 8)).reshape(h.shape), None)),
        h,
        jax.random.split(key),
    )[0],
    "statistics under vmap": lambda key, h: jax.vmap(
        lambda x: x - jax.lax.pmean(x, "rows"), axis_name="rows"
    )(h),
    "bfloat16": lambda key, h: (h.astype(jnp.bfloat16) @ W.astype(jnp.bfloat16)).astype(jnp.float32),
}


@pytest.mark.parametrize("name", marked_long(HARMLESS, *list(HARMLESS)[1:]))
def test_a_right_step_passes(name):
    with jax.set_mesh(mesh_of()):
        assert (
            ours(lambda w, x, key: jnp.cos(HARMLESS[name](key, x @ w)).sum()).check(W, X, jax.random.key(0))
            is None
        )


@long
@pytest.mark.parametrize("kind", ["auto", "explicit"])
def test_a_module_passes_and_stays_as_it_was(kind):
    with jax.set_mesh(mesh_of(kind, data=2, model=2)):
        model = Module(nnx.Rngs(0))
        before = numbers(model)
        ours(module_loss).check(model, jax.device_put(batch_of(0), P("data")))
    assert_bit_equal(numbers(model), before)


def test_local_statistics_warn_with_the_size_of_the_error():
    grad_fn = ours(lambda w, x: jnp.mean(jnp.cos(x @ w) * normalised(x)), local_statistics=True)
    with jax.set_mesh(mesh_of()), pytest.warns(UserWarning, match=r"off by \d+\.\d%.* local_statistics=True"):
        grad_fn.check(W, X)


def test_a_wrong_batch_weight_warns_in_bfloat16_and_is_refused_in_float32():
    def check(dtype):
        def loss_fn(w, x):
            h = jnp.square((x @ w).astype(dtype).astype(jnp.float32))
            return h.mean() + 1e-5 * h.sum()

        loss_fn.batch_weight = len
        ours(loss_fn).check(W, X)

    with jax.set_mesh(mesh_of()):
        with pytest.warns(UserWarning, match="model in float32"):
            check(jnp.bfloat16)
        with pytest.raises(ValueError, match="batch_weight must be the sum"):
            check(jnp.float32)


@long
def test_a_loss_with_collectives_is_checked_on_all_devices_without_a_mesh():
    def loss_fn(w, x):
        h = x @ w
        return jnp.mean(jnp.cos(h - jax.lax.pmean(h.mean(), "data")))

    ours(loss_fn).check(W, X)
    with pytest.raises(ValueError, match="A collective"):
        ours(lambda w, x: loss_fn(w, x) * len(x) / 16).check(W, X)


def test_check_refuses_calls_it_cannot_compare():
    grad_fn = ours(lambda w, x: optax.l2_loss(x @ w).mean())
    with jax.set_mesh(mesh_of()):
        with pytest.raises(ValueError, match="before the loop"):
            jax.jit(grad_fn.check)(W, X)
        with pytest.raises(ValueError, match="not finite"), jax.disable_jit():
            jax.jit(grad_fn.check)(W, X * np.nan)


def test_single_worker_warns_that_nothing_was_compared():
    with jax.set_mesh(make_mesh(1)), pytest.warns(UserWarning, match="compared nothing"):
        ours(lambda w, x: jnp.sum(x @ w)).check(W, X)


@long
def test_batch_axis_may_be_another_axis():
    def loss_fn(w, batch, first):
        out = recurrent(batch["x"] @ w + first[None])
        return jnp.mean(out**2 * batch["weight"][None, :, None]), out

    args = W, {"x": X[:5], "weight": X[0, :, 0]}, X[1]
    with jax.set_mesh(mesh_of()):
        grad_fn = ours(loss_fn, has_aux=True, batch_axis=(1, 0))
        grad_fn.check(*args)
        np.testing.assert_allclose(grad_fn(*args)[0][1], loss_fn(*args)[1], atol=1e-5)
        with pytest.raises(ValueError, match=r"equally many rows.* batch_axis="):
            ours(loss_fn)(*args)
        with pytest.raises(ValueError, match=r"batch_axis=2 does not fit .*\(12, 8\)"):
            ours(loss_fn, batch_axis=2)(*args)
