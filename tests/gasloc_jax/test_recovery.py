"""A dropped round keeps EMA weights and statistics, and weights that the user replaces become the anchor."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._round.rebase import _is_replicated
from tests.gasloc_jax.side_by_side import mesh_of
from tests.helpers import assert_bit_equal, assert_close

W = np.linspace(1, 2, 4, dtype=np.float32)


class Averaged(NamedTuple):
    weights: Any


def test_a_dropped_round_restores_statistics_and_ema():
    def loss_fn(model, x):
        return jnp.mean((x @ model["params"]) ** 2), {"var": 0.9 * model["var"] + 0.1 * x.var(0)}

    ema = optax.GradientTransformation(
        Averaged, lambda u, s, p: (u, Averaged(0.9 * s.weights + 0.1 * (p + u)))
    )
    local = gj.make_local_step(loss_fn, optax.chain(optax.adam(0.1), ema), wrt="params", has_aux=True)
    run, batches = gj.make_round(local, gj.diloco(axis_name="worker"), 2), np.ones((2, 2, 3, 4), np.float32)
    state, _ = run(run.init({"params": W, "var": W}), batches, 2)
    kept = lambda: np.stack([state.inner.opt_state[1].weights, state.inner.rest.others["var"][:, 0]], 1)  # noqa: E731
    before, batches[1, 0, 0, 0] = kept(), np.nan
    state, metrics = run(state, batches, 2)
    assert metrics["skipped"].tolist() == [0, 1] and all(np.isfinite(x).all() for x in jax.tree.leaves(state))
    assert_bit_equal(kept()[1], before[1])
    assert (kept()[0] != before[0]).all()


def test_frozen_weights_get_no_backup():
    model = {"params": jnp.ones(512), "base": jnp.ones((512, 512))}
    loss_fn = lambda model, x: jnp.mean((x @ model["base"] @ model["params"]) ** 2)  # noqa: E731
    local = gj.make_local_step(loss_fn, optax.adam(0.1), wrt="params")
    run = gj.make_round(local, gj.diloco(axis_name="data"), mesh_of(data=2), "data")
    lowered = run.lower(run.abstract_state(model), run.place(np.ones((2, 2, 3, 512), np.float32)))
    assert lowered.compile().memory_analysis().temp_size_in_bytes < model["base"].nbytes / 4


def ema_step(state, x):
    w = state["params"] - 0.1 * jax.grad(lambda w: jnp.mean((w - x[0]) ** 2))(state["params"])
    return {"params": w, "ema": 0.9 * state["ema"] + 0.1 * w}


@pytest.mark.sampled
@pytest.mark.parametrize("resumes", [False, True])
def test_with_gossip_keeps_the_ema_through_a_dropped_round(resumes):
    """A run that resumes after the NaN has no backup, and takes the other worker's values."""
    good, bad = np.stack([W, -W]), np.stack([W, W * np.nan])
    with jax.set_mesh(mesh_of(resumes, data=2)):
        step = gj.with_gossip(ema_step, gj.diloco(axis_name="data"), 2)
        state = step(step(step.init({"params": W, "ema": W}), good), good)
        wanted = np.array(state.inner["ema"])[1]
        state = step(state, bad)
        if resumes:
            state, _ = jax.device_get(state), step.init({"params": W, "ema": W})
            wanted = state.inner["ema"][0]
        state = jax.device_get(step(state, good))
    assert state.skipped.tolist() == [0, 1]
    assert_bit_equal(state.inner["ema"][1], wanted)


def test_workers_with_other_round_numbers_are_told_apart():
    """A plain sum of their bits would be 0 for both."""
    ones = np.ones(512, np.float32)
    assert _is_replicated(np.stack([ones, ones])) and not _is_replicated(np.stack([ones, 2 * ones]))


OUTERS = {
    "nesterov_gossip": lambda: gj.nesterov_gossip(axis_name="data"),
    "gasloc": lambda: gj.gasloc(topology=gj.random_pairs(), axis_name="data"),
    "wrapped DiLoCo": lambda: optax.chain(gj.diloco(axis_name="data")),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", OUTERS)
def test_weights_restored_after_init_train_as_if_given_to_it(name):
    with jax.set_mesh(mesh_of(data=2)):
        step, results = gj.with_gossip(ema_step, OUTERS[name](), 1), []
        for start in (W, -5 * W):
            state = step.init({"params": start, "ema": W})
            state.inner["params"] = np.stack([W, W])
            results.append(jax.device_get(step(step(state, np.stack([W, -W])), np.stack([W, -W]))))
    assert_bit_equal(*results)


@pytest.mark.long
@pytest.mark.parametrize("explicit", [True, False])
def test_the_workers_of_diloco_meet_again_after_unlike_edits(explicit):
    with jax.set_mesh(mesh_of(explicit, data=2)):
        step = gj.with_gossip(ema_step, OUTERS["wrapped DiLoCo"](), 1)
        state = step(step.init({"params": W, "ema": W}), np.stack([W, W]))
        state.inner["params"] = edited = np.stack([2 * W, 4 * W])
        assert_close(step(state, edited).inner["params"], np.stack([3 * W, 3 * W]))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "options"),
    [("nesterov_gossip", {"fragments": 2}), ("nesterov_gossip", {}), ("wrapped DiLoCo", {"delay": 1})],
)
def test_a_round_carries_an_edit_on_without_extrapolating_it(name, options):
    """The gradient is constant, so the edit must shift all later weights by itself."""
    local = gj.make_local_step(lambda p, x: jnp.mean(x @ p["layers"]), optax.sgd(0.1))
    run = gj.make_round(local, OUTERS[name](), mesh_of(data=2), "data", **options)
    batches, results = np.random.default_rng(0).random((2, 2, 1, 4), np.float32), []
    for edit in (0, 3):
        state = run.init({"layers": W})
        for _ in range(3):
            state, _ = run(
                state._replace(params={"layers": np.array(state.params["layers"]) + edit}), batches, 2
            )
        results.append(np.array(state.params["layers"]))
    assert_close(results[1], results[0] + 9, "params")
