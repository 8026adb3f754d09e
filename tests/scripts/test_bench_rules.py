"""bench_rules: its rule for missed steps is dense Adam where everything is sent, its bases are orthonormal."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from scripts.bench import rules as bench


@pytest.mark.long
def test_dense_is_adam():
    theta = jnp.ones((2, 8))
    state, tx = bench.begin(theta, 3), optax.adamw(0.1, b2=0.95, weight_decay=0.1)
    params, adam = theta, tx.init(theta)
    for t in range(1, 4):
        grads = 0.1 * jax.random.normal(jax.random.key(t), (3, 2, 8))
        state = bench.step(bench.Rule(), None, state, grads, jnp.float32(t), jnp.float32(0.1), 8, 0.1)
        updates, adam = tx.update(grads.mean(0), adam, params)
        params = optax.apply_updates(params, updates)
    np.testing.assert_allclose(state["theta"], params, rtol=1e-5)


@pytest.mark.parametrize("kind", ["hadamard", "dct"])
@pytest.mark.parametrize("n", [1, 64, 100])
def test_bases_are_orthonormal(kind, n):
    waves = bench.basis(kind, n)
    np.testing.assert_allclose(waves @ waves.T, np.eye(n), atol=1e-5)
