"""A dropped round keeps EMA weights and statistics, and weights that the user replaces become the anchor."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax as gj
from tests.gasloc_jax.own_steps import mesh_of
from tests.helpers import assert_bit_equal
from tests.quick_compile import quickest_compile  # noqa: F401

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
