"""make_train_step(overlap=True) against `plain.overlap_step`, and what it must not lose."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

import scape_jax
from scape_jax import plain
from tests.helpers import assert_bit_equal, long, make_mesh

WORKERS, STEPS = 2, 4
START = np.random.default_rng(0).normal(size=(64, 64)).astype(np.float32) / 8
BATCHES = np.random.default_rng(1).normal(size=(STEPS, 24, 64)).astype(np.float32)
# The large eps keeps rounding from deciding the sign of an update.
ADAMW = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.05, b2=0.95, eps=1e-3, weight_decay=0.0))
DENSE = optax.chain(scape_jax.all_reduce_gradients("data", None), ADAMW)
FUSED = scape_jax.adamw(0.05, eps=1e-3, axis_name="data")
COMPRESSED = optax.chain(scape_jax.compress("data"), optax.apply_if_finite(ADAMW, 9))


def loss_fn(params, batch):
    return jnp.mean(jnp.sum((jnp.tanh(batch @ params["w"]) - batch) ** 2, 1))


@functools.cache
def step_of(tx, form="plain"):
    nodes = jax.make_mesh((WORKERS, 2), ("data", "gpu"), devices=jax.devices()[:4])
    options = {
        "plain": {},
        "accumulated": {"accumulate": 3},
        "replicas": {"mesh": nodes, "replica_axis": "gpu", "accumulate": 2},
        "sharded": {"mesh": nodes, "param_specs": PartitionSpec("gpu")},
        "shared": {"mesh": scape_jax.shared_mesh({"data": WORKERS}, jax.devices()[:1])},
    }[form]
    return scape_jax.make_train_step(loss_fn, tx, **{"mesh": make_mesh(WORKERS)} | options, overlap=True)


def run(step, batches=BATCHES, start=None):
    params, state = start or ({"w": START}, step.init({"w": START}))
    metrics = []
    for batch in batches:
        params, state, measured = step(params, state, batch)
        metrics.append(measured)
    return params, state, jax.device_get(metrics)


def by_equations(exchange=lambda g: g.mean(0)):
    def grad(batch, y):
        return jax.vmap(jax.grad(loss_fn))({"w": y}, batch.reshape(WORKERS, -1, 64))["w"]

    x, state, g = START, ADAMW.init(START), grad(BATCHES[0], np.stack([START] * WORKERS))
    for batch in (*BATCHES[1:], BATCHES[0]):  # the last gradient is not used
        x, state, g = plain.overlap_step(
            x, state, g, exchange(g), ADAMW.update, functools.partial(grad, batch)
        )
    return x


def distance(step, expected):
    """After all steps, as a share of the way from the start."""
    params, _ = step.flush(*run(step)[:2])
    return np.linalg.norm(np.asarray(params["w"]) - expected) / np.linalg.norm(expected - START)


@pytest.mark.parametrize(
    ("tx", "form"),
    [
        (DENSE, "plain"),
        (FUSED, "plain"),
        pytest.param(DENSE, "replicas", marks=long),
        pytest.param(DENSE, "sharded", marks=long),
        pytest.param(FUSED, "shared", marks=long),
    ],
)
def test_dense_steps_follow_the_equations(tx, form):
    assert distance(step_of(tx, form), by_equations()) < 1e-4


def test_the_equations_differ_from_a_step_without_overlap():
    assert distance(scape_jax.make_train_step(loss_fn, DENSE, make_mesh(WORKERS)), by_equations()) > 0.05


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["accumulated", "replicas", "sharded", "shared"])
def test_compressed_steps_follow_the_equations(form):
    """The means come from a step without overlap, whose gradients are its batch."""
    nodes = {"mesh": step_of(COMPRESSED, form).mesh, "param_specs": PartitionSpec("gpu")}
    mean = scape_jax.make_train_step(
        lambda params, g: jnp.sum(params["w"] * g.mean(0)),
        scape_jax.compress("data"),
        **nodes if form == "sharded" else {"mesh": make_mesh(WORKERS)},
    )
    state = mean.init({"w": START})

    def exchange(g):
        nonlocal state
        moved, state, _ = mean({"w": 0 * START}, state, np.asarray(g))
        return np.asarray(moved["w"])

    assert distance(step_of(COMPRESSED, form), by_equations(exchange)) < 0.01


def test_a_state_from_the_host_resumes_bit_for_bit():
    step = step_of(COMPRESSED, "accumulated")
    params, state = jax.device_get(run(step, BATCHES[:2])[:2])
    state = jax.device_put(state, jax.tree.map(lambda x: x.sharding, step.abstract_state(params)))
    assert_bit_equal(run(step, BATCHES[2:], (params, state))[:2], run(step)[:2])


def test_flush_applies_a_gradient_once_and_states_move_between_both_kinds_of_step():
    step, usual = step_of(DENSE), scape_jax.make_train_step(loss_fn, DENSE, make_mesh(WORKERS))
    params, state, (metrics,) = run(step, BATCHES[1:2], run(usual, BATCHES[:1])[:2])
    with pytest.raises(ValueError, match="flush"):
        usual(params, state, BATCHES[2])
    params, state = step.flush(*step.flush(params, state))
    expected, _, measured = run(usual)
    np.testing.assert_allclose(
        run(usual, BATCHES[2:], (params, state.optimizer))[0]["w"], expected["w"], atol=1e-5
    )
    assert metrics["loss"] == pytest.approx(measured[1]["loss"]) and metrics.keys() == measured[1].keys()


@pytest.mark.parametrize(("tx", "form"), [(DENSE, "plain"), (COMPRESSED, "accumulated")])
def test_a_nonfinite_gradient_on_one_worker_costs_one_step(tx, form):
    step, batches = step_of(tx, form), BATCHES.copy()
    batches[1, -1, 0] = np.nan
    *results, metrics = run(step, batches)
    params, state = step.flush(*results)
    assert [np.isfinite(x["loss"]) for x in metrics] == [True, False, True, True]
    assert all(np.isfinite(x).all() for x in jax.tree.leaves((params, state)))
    assert optax.tree.get(state.optimizer[1], "count") == STEPS - 1


@long
def test_model_state_and_batch_weights_are_those_of_a_step_without_overlap():
    def masked(model, batch):
        loss = jnp.sum((batch[:, 0] > 0) * (batch @ model["params"])) / masked.batch_weight(batch)
        return loss, {"mean": model["mean"] + batch.mean(), "noise": jax.random.normal(model["key"])}

    masked.batch_weight = lambda batch: jnp.sum(batch[:, 0] > 0, dtype=jnp.float32)
    batches, found = BATCHES.copy(), []
    batches[1, :, 1] = np.nan
    tx = optax.chain(scape_jax.compress("data"), scape_jax.adamw(0.1))
    for overlap in (False, True):  # a linear loss has the same gradient at the prediction
        step = scape_jax.make_train_step(
            masked,
            tx,
            make_mesh(WORKERS),
            accumulate=2,
            wrt="params",
            has_aux=True,
            telemetry=True,
            overlap=overlap,
        )
        model = {"params": START[0], "mean": np.float32(0), "key": jax.random.key(0)}
        *results, metrics = run(step, batches, (model, step.init(model)))
        model, _ = step.flush(*results)
        found.append(
            [*model["params"], model["mean"], *(x[k] for x in metrics for k in ("noise", "wire_bytes"))]
        )
    np.testing.assert_allclose(*found, atol=1e-5, equal_nan=False)


def test_statistics_that_overflow_beside_a_finite_loss_are_not_kept():
    def loss(model, batch):
        return jnp.sum(model["params"] ** 2), {"mean": model["mean"] + batch.mean()}

    step = scape_jax.make_train_step(
        loss, FUSED, make_mesh(WORKERS), wrt="params", has_aux=True, overlap=True
    )
    model = {"params": START[0], "mean": np.float32(0)}
    model, *_ = run(step, np.float32([[1, 1], [np.inf, 1], [2, 2]]), (model, step.init(model)))
    assert model["mean"] == 3


def test_flush_takes_a_state_that_holds_one_buffer_twice():
    step = step_of(DENSE)
    params, state, _ = run(step, BATCHES[:1])
    state = optax.tree.set(state, nu=optax.tree.get(state, "mu"))  # both are still zero
    assert_bit_equal(step.flush(params, state), step.flush(*run(step, BATCHES[:1])[:2]))


def test_another_number_of_workers_keeps_the_pending_mean():
    params, state = jax.device_get(run(step_of(DENSE))[:2])
    wider = scape_jax.make_train_step(loss_fn, DENSE, make_mesh(4), overlap=True)
    with pytest.raises(ValueError, match="resize_workers"):
        wider.flush(params, state)
    resized, _ = wider.flush(*scape_jax.resize_workers((params, state), 4))
    np.testing.assert_allclose(resized["w"], by_equations(), atol=1e-4)


@pytest.mark.parametrize(
    ("tx", "options", "message"),
    [
        (scape_jax.scape(0.1, density=0.5, axis_name="data"), {}, "follows scape_jax.compress"),
        (optax.chain(scape_jax.whiten(axis_name="data"), DENSE), {}, "WhitenState"),
        (optax.GradientTransformation(DENSE.init, lambda *args: DENSE.update(*args)), {}, "extra arguments"),
        (DENSE, {"offload": "auto"}, "offload"),
    ],
)
def test_other_combinations_are_refused(tx, options, message):
    with pytest.raises(ValueError, match=message):
        scape_jax.make_train_step(loss_fn, tx, make_mesh(WORKERS), overlap=True, **options).init({"w": START})
