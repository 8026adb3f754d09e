"""Every outer optimizer finds the common minimum of eight workers that differ."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import make_mesh

# The defaults of nesterov_gossip are unstable for most numbers of workers.
pytestmark = pytest.mark.filterwarnings("ignore:the outer step is unstable")

STEPS = 5

OUTERS = {
    "gasloc": lambda axis: gj.gasloc(axis_name=axis),
    "gasloc ring int8": lambda axis: gj.gasloc(
        topology=gj.random_ring(), axis_name=axis, payload_dtype=jnp.int8, payload_block_size=32
    ),
    "mixed": lambda axis: gj.nesterov_gossip(axis_name=axis),
    "local": lambda axis: gj.nesterov_gossip(0.7, 0.5, "local", axis_name=axis),
    "diloco": lambda axis: gj.diloco(axis_name=axis),
    "local_dadam": lambda axis: gj.local_dadam(axis_name=axis),
    "noloco": lambda axis: gj.noloco(axis_name=axis),
}


@pytest.mark.long
@pytest.mark.parametrize("name", OUTERS)
def test_eight_workers_find_the_minimum_of_their_sum(name):
    """Worker i alone would go to target i; together the mean goes to the targets' mean, and all stay near it."""
    workers, size = 8, 40
    targets = np.random.default_rng(0).standard_normal((workers, 1, size)).astype(np.float32)
    batches = np.repeat(targets, STEPS, axis=1)
    step = gj.make_local_step(
        lambda params, target: 0.5 * jnp.sum((params["w"] - target) ** 2), optax.sgd(0.02)
    )
    round = gj.make_round(step, OUTERS[name]("worker"), make_mesh(workers))
    state, batches = round.init({"w": jnp.full(size, 3.0)}), round.place(batches)
    for _ in range(150):
        state, _ = round(state, batches, STEPS)
    best = targets.mean(axis=(0, 1))
    spread = np.sqrt(np.mean(np.sum((targets[:, 0] - best) ** 2, axis=1)))
    error = float(jnp.linalg.norm(round.mean_params(state)["w"] - best))
    distance = float(round.consensus_distance(state))
    # The payload's rounding keeps int8 from settling closer; its mean is as good as any.
    assert error < 0.02 * spread
    assert distance < (1e-6 if name == "diloco" else 0.6) * spread
