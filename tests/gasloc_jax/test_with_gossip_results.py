"""`with_gossip` takes a step as it is: its statistics, random numbers, references and fp8 layers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType

import gasloc_jax as gj
from tests.helpers import assert_bit_equal, assert_close, long

WORKERS, KEY = 4, jax.random.key(0)


@pytest.fixture(autouse=True)
def mesh():
    with jax.set_mesh(
        jax.make_mesh((WORKERS,), ("data",), (AxisType.Auto,), devices=jax.devices()[:WORKERS])
    ):
        yield


def draw(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def gossip(step, local_steps=2, **options):
    return gj.with_gossip(step, gj.gasloc(axis_name="data"), local_steps, **options)


def loss_of(w, x):
    return jnp.mean((x @ w - 1) ** 2)


def with_metrics(state, x):
    grads, y = jax.grad(loss_of)(state["params"], x), x @ state["params"]
    metrics = {
        "mean": y.mean(),
        "count": (y > 0).sum(),
        "rows": len(x),
        "sum": jnp.abs(y).sum() / 3,
        "max": jnp.stack([y.max(), 2 * x.max()]),
        "min": y.min().astype(jnp.bfloat16),
        "any": (x > 2).any(),
        "histogram": jnp.zeros(3, jnp.int32).at[y.argmax(1)].add(1),
        "by column": y.mean(0),
        "time-major": y.T,
        "step": state["step"],
    }
    return (
        {"params": state["params"] - 0.1 * grads, "step": state["step"] + 1},
        metrics,
        (grads, y.sum()[None]),
    )


def test_statistics_are_those_of_the_whole_batch_and_gradients_stay_local():
    state, x = {"params": draw(8, 3), "step": np.int32(7)}, draw(16, 8, seed=1)
    step = gossip(with_metrics)
    _, metrics, (grads, sums) = step(step.init(state), x)
    _, wanted, _ = jax.jit(with_metrics)(state, x)
    for name, value in wanted.items():
        assert (metrics[name].shape, metrics[name].dtype) == (value.shape, value.dtype), name
        np.testing.assert_allclose(np.float32(metrics[name]), np.float32(value), 1e-5, 1e-6, err_msg=name)
    by_worker = [jax.jit(with_metrics)(state, rows)[2] for rows in np.split(x, WORKERS)]
    np.testing.assert_allclose(grads, np.concatenate([x for x, _ in by_worker]), 1e-5, 1e-6)
    np.testing.assert_allclose(sums, np.concatenate([x for _, x in by_worker]), 1e-5)
    assert_bit_equal(step.all_reduce(metrics), metrics)
    with pytest.raises(ValueError, match="as the step has returned them"):
        step.all_reduce(metrics["count"] + 1)


def test_a_step_for_one_workers_rows_still_adds_its_counts():
    def train(w, x):
        x = x.reshape(4, 8)
        return w - jax.grad(loss_of)(w, x), {"loss": loss_of(w, x), "count": (x > 0).sum()}

    step, x = gossip(train), draw(16, 8)
    _, metrics = step(step.init(np.zeros((8, 3), np.float32)), x)
    assert (float(metrics["loss"]), int(metrics["count"])) == (1.0, (x > 0).sum())


def in_scan(state, x):
    return jax.lax.scan(
        lambda c, i: (c + jax.random.normal(jax.random.key(i), x.shape), None), 0 * x, jnp.arange(2)
    )[0]


@pytest.mark.parametrize(
    ("noise", "distinct"),
    [
        (lambda state, x: jax.random.normal(jax.random.fold_in(KEY, state["step"]), x.shape), 16),
        (lambda state, x: jax.random.normal(jax.random.PRNGKey(0), x.shape), 16),
        (in_scan, 16),
        (lambda state, x: 0 * x + jax.random.normal(jax.random.key(state["step"]), (1, 8)), WORKERS),
        (lambda state, x: 0 * x + jax.random.normal(KEY, (1, 8)), 1),
    ],
    ids=["closed over", "made inside", "in a scan", "for each step", "a constant of the model"],
)
def test_workers_draw_their_own_noise_and_share_constants(noise, distinct):
    def train(state, x):
        drawn = noise(state, x)
        grads = jax.grad(loss_of)(state["params"], x + drawn)
        return {"params": state["params"] - grads, "step": state["step"] + 1}, drawn

    step = gossip(train)
    _, drawn = step(step.init({"params": draw(8, 3), "step": np.int32(0)}), draw(16, 8))
    assert len(np.unique(np.asarray(drawn), axis=0)) == distinct


def descend(params, x):
    loss, grads = jax.value_and_grad(loss_of)(params["w"], x)
    return {"w": params["w"] - 0.1 * grads}, loss


def in_place(params, x):
    new, loss = descend({"w": params["w"][...]}, x)
    params["w"][...] = new["w"]
    return loss


def test_a_state_of_references_trains_like_one_of_arrays():
    plain, by_reference = gossip(descend), gossip(jax.jit(in_place))
    state, references = plain.init({"w": draw(8, 3)}), by_reference.init({"w": jax.new_ref(draw(8, 3))})
    for i in range(5):
        state, loss = plain(state, draw(16, 8, seed=i))
        assert_close(by_reference(references, draw(16, 8, seed=i)), loss)
    assert_close(by_reference.mean(references)["w"][...], plain.mean(state)["w"])
    distance = np.sqrt(np.var(np.asarray(state.inner["w"], np.float64), axis=0).sum())
    np.testing.assert_allclose(plain.consensus_distance(state), distance, 1e-5)
    assert str(plain).splitlines() == ["exchanged: 24 entries in 0", "a worker sends 96 bytes in an exchange"]


def test_a_reference_that_all_workers_would_write_is_refused():
    total = jax.new_ref(jnp.zeros(()))

    def train(params, x):
        total[...] += x.sum()
        return descend(params, x)

    step = gossip(train)
    with pytest.raises(ValueError, match="writes to a reference that it closes over"):
        step(step.init({"w": draw(8, 3)}), draw(16, 8))


@long
def test_nnx_variables_that_hold_references_train_like_others():
    def train(model, optimizer, x):
        graph, params = nnx.split(model)
        loss_fn = lambda params: jnp.mean((nnx.merge(graph, params)(x) - 1) ** 2)  # noqa: E731
        optimizer.update(model, jax.grad(loss_fn)(nnx.with_vars(params, ref=False)))

    kernels = []
    for ref in (False, True):
        with nnx.var_defaults(ref=ref):
            model = nnx.Linear(8, 3, rngs=nnx.Rngs(0))
            optimizer, step = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param), gossip(train)
            step.init(model, optimizer)
            for i in range(5):
                step(model, optimizer, draw(16, 8, seed=i))
            kernels.append(step.mean(model).kernel[...])
    assert_close(*kernels, "params")


def test_fp8_scales_stay_with_their_workers():
    net, x = linen.Dense(16, dot_general_cls=linen.Fp8DirectDotGeneralOp), draw(16, 16)

    def train(state, x):
        return state.apply_gradients(grads=jax.grad(lambda p: jnp.mean(net.apply(p, x) ** 2))(state.params))

    step = gossip(train)
    state = step.init(TrainState.create(apply_fn=None, params=jax.jit(net.init)(KEY, x), tx=optax.adam(0.01)))
    step.lower(state, x)
    assert str(step).splitlines()[0] == "exchanged: 272 entries in 0/params/params"
