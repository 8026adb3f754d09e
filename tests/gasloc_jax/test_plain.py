"""The readable round equals the fast one: four workers in random pairs, each with its own number of local steps."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
from gasloc_jax.plain import gasloc_round
from tests.gasloc_jax.side_by_side import make_mesh, on_host
from tests.helpers import assert_close

W, STEPS, SHAPE = 4, [4, 3, 1, 2], (6, 5)


def loss_fn(theta, target):
    return 0.5 * jnp.sum((theta - target) ** 2)


def test_plain_round_matches_fast_round():
    rng = np.random.default_rng(0)
    start = rng.standard_normal(SHAPE).astype(np.float32)
    targets = rng.standard_normal((6, W, max(STEPS), *SHAPE)).astype(np.float32)
    inner, topology = optax.adamw(0.05, weight_decay=0.1), gasloc_jax.random_pairs()

    local_step = gasloc_jax.make_local_step(loss_fn, inner)
    outer = gasloc_jax.gasloc(optax.sgd(0.7, momentum=0.9, nesterov=True), topology, "worker")
    fast_round = gasloc_jax.make_round(local_step, outer, make_mesh(W))
    fast = fast_round.init(start)

    theta = jnp.stack([start] * W)
    b, state = jnp.zeros(theta.shape), jax.vmap(inner.init)(theta)
    for number, batches in enumerate(targets):
        fast, _ = fast_round(fast, batches, STEPS)
        mix = jnp.asarray(topology.build(W).matrix(number), jnp.float32)
        theta, b, state = gasloc_round(
            theta, b, state, jnp.asarray(batches), jnp.array(STEPS), mix, loss_fn, inner
        )
        assert_close(on_host(fast.params), theta, "params", terms=number + 1)
    assert float(fast_round.consensus_distance(fast)) > 0.1
