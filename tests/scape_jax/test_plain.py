"""The readable steps equal the fast ones, on four workers: parameters, masks, and what waits to be sent."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_jax.plain import onebit_step, scape_step
from tests.helpers import assert_close
from tests.scape_jax.side_by_side import make_batches, make_params, make_step, mask_in_use, run, state_of

W, STEPS = 4, 10
SHAPES = {"w": (24, 64)}


@pytest.mark.long
def test_plain_scape_matches_fast_scape():
    options = {"density": 0.1, "learning_rate": 0.01, "weight_decay": 0.1, "clip_norm": 1.0}
    tx = scape_jax.scape(**options, rule="paper", block_size="leaf", axis_name="data")
    shapes = {"w": (72, 64)}  # a smaller leaf would be dense
    params, batches = make_params(shapes=shapes), make_batches(W, STEPS, shapes=shapes)
    theta, e = jnp.asarray(params["w"]), jnp.zeros((W, *shapes["w"]))
    m, mask = jnp.zeros(theta.shape), jnp.ones(theta.shape, bool)
    masks = []
    for t, (found, opt_state, metrics) in enumerate(run(make_step(tx, W), params, batches), start=1):
        state = state_of(opt_state, scape_jax.ScaleByScapeState)
        np.testing.assert_array_equal(mask, mask_in_use(state, params)["w"])
        masks.append(mask)
        theta, m, e, mask = scape_step(theta, m, e, mask, jnp.asarray(batches[t - 1]["w"]), t, **options)
        assert_close(found["w"], theta, "params")
        assert_close(state.h["w"], jnp.where(masks[-1][None], m[None], e), "params")
        assert metrics["clip_factor"] < 1
    assert [int(x.sum()) for x in masks] == [72 * 64] + [W * 115] * (STEPS - 1)  # 115 of 1,152 in each part
    assert not any(np.array_equal(a, b) for a, b in itertools.pairwise(masks))


@pytest.mark.sampled
@pytest.mark.parametrize("density", [0.25, 1.0])
def test_plain_onebit_matches_fast_onebit(density):
    """With a row and a column that have no gradient, and a row of B whose gradients are nearly equal."""
    options = {"density": density, "learning_rate": 0.01, "weight_decay": 0.1, "clip_norm": 1.0}
    tx = scape_jax.onebit(**options, block_size=256, axis_name="data")
    params, batches = make_params(shapes=SHAPES), make_batches(W, STEPS, shapes=SHAPES)
    for batch in batches:
        batch["w"][:, 16:20] = 0.3 + 0.1 * batch["w"][:, 16:20]
        batch["w"][:, 9] = batch["w"][:, :, 7] = 0
    theta, m, r = jnp.asarray(params["w"]), jnp.zeros((6, 256)), jnp.zeros((W, 6, 256))
    step = jax.jit(lambda *args: onebit_step(*args, **options))
    for t, (found, opt_state, metrics) in enumerate(run(make_step(tx, W), params, batches), start=1):
        theta, m, r = step(theta, m, r, jnp.asarray(batches[t - 1]["w"]), t)
        state = state_of(opt_state, scape_jax.OneBitState)
        assert_close(found["w"], theta, "params")
        assert_close(state.residual["w"].reshape(r.shape), r, "params", terms=t)
        assert_close(state.momentum.reshape(-1, 256)[:6], m, "params")
        assert metrics["clip_factor"] < 1
