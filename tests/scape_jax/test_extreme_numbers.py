"""Numbers at the edge of what a dtype holds: float16 parameters, eps=0, a gradient that is not finite, leaves that are all
small. Every optimizer takes them.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from scape_jax._core.exchange import communicating_states

SHAPE = (16, 32)
MAKE: dict[str, Any] = {
    "adams": lambda **k: scape_jax.adams(1e-2, **k),
    "adamw": lambda **k: scape_jax.adamw(1e-2, **k),
    "topk": lambda **k: scape_jax.topk(1e-2, 0.25, block_size=64, **k),
    "paper": lambda **k: scape_jax.scape(1e-2, 0.25, block_size=64, rule="paper", **k),
    "scape": lambda **k: scape_jax.scape(1e-2, 0.25, block_size=64, density_warmup_steps=0, **k),
    "onebit": lambda **k: scape_jax.onebit(1e-2, block_size=64, **k),
    "distributed_lion": lambda **k: scape_jax.distributed_lion(1e-2, **k),
    "demo": lambda **k: scape_jax.demo(1e-2, 0.25, block_size=64, **k),
    "sparseloco": lambda **k: scape_jax.sparseloco(1e-2, 0.25, block_size=64, **k),
}


def gradient(step: int) -> np.ndarray:
    """Small enough for its square to be 0 in float16; a few large ones, which are sent first, and rows without any."""
    values = np.random.default_rng(step).normal(size=SHAPE)
    values[:, :3] *= 20
    values[-4:] = 0
    return 1e-4 * values


@pytest.mark.long
@pytest.mark.parametrize("name", MAKE)
def test_float16_without_eps_takes_finite_steps(name: str) -> None:
    """Steps are finite and of the size of the learning rate; entries whose gradients are all zero stand still."""
    tx = MAKE[name](**({} if name in ("demo", "distributed_lion") else {"eps": 0.0}))
    start = params = {"w": jnp.ones(SHAPE, jnp.float16)}
    state, update = tx.init(params), jax.jit(tx.update)
    for step in range(3):
        updates, state = update({"w": jnp.asarray(gradient(step), jnp.float16)}, state, params)
        assert updates["w"].dtype == jnp.float16
        params = optax.apply_updates(params, updates)
    moved = np.asarray(params["w"] - start["w"], np.float32)
    assert np.isfinite(moved).all() and 0.005 < np.abs(moved).max() < 0.1
    if name != "demo":  # whose cosines reach all entries of a chunk
        assert not moved[-4:].any()


@pytest.mark.long
@pytest.mark.parametrize("name", MAKE)
def test_non_finite_gradient_stays_in_no_buffer(name: str) -> None:
    """If such steps are taken, no buffer keeps it, and the norm of that step is NaN."""
    tx = MAKE[name](skip_nonfinite=False)
    params = {"w": jnp.ones(SHAPE)}
    state, update = tx.init(params), jax.jit(tx.update)
    for step in range(3):
        grads = gradient(step)
        if step == 1:
            grads[5, 20] = np.nan
        _, state = update({"w": jnp.asarray(grads, jnp.float32)}, state, params)
        (exchange,) = communicating_states(state)
        assert np.isnan(exchange.stats.grad_norm) == (step == 1)
        if name not in ("adams", "adamw"):  # which send and apply everything at once
            assert all(np.isfinite(x).all() for x in jax.tree.leaves(state) if x.ndim)


@pytest.mark.parametrize("name", MAKE)
def test_states_of_small_leaves_have_no_empty_array(name: str) -> None:
    """Which no checkpoint holds."""
    params = {"w": jnp.ones((3, 4)), "bias": jnp.ones(3), "temperature": jnp.ones(())}
    assert all(x.size for x in jax.tree.leaves(jax.eval_shape(MAKE[name]().init, params)))
