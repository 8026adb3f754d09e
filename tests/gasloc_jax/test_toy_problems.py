"""Every outer optimizer finds minima: four toy problems on one worker, and the common minimum of eight that differ."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import make_mesh
from tests.scape_jax.test_toy_problems import assert_at_the_minimum, initial_params, problems

# The defaults of nesterov_gossip are unstable for most numbers of workers.
pytestmark = pytest.mark.filterwarnings("ignore:the outer step is unstable")

ROUNDS, STEPS = 300, 5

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
@pytest.mark.parametrize("name", ["gasloc", "local", "noloco", "local_dadam"])
def test_finds_the_minimum(name):
    """Five steps of Adam inside a round, one worker."""
    # The default's momentum makes each drift count 0.7 / (1 - 0.9) = 7 times in the end.
    rate = optax.cosine_decay_schedule(0.02 if name == "gasloc" else 0.05, ROUNDS * STEPS)
    outer, inner, losses = OUTERS[name](None), optax.adam(rate), problems()

    @jax.jit
    def minimise(params):
        def step(carry, _):
            params, state = carry
            grads = jax.grad(lambda p: sum(losses(p).values()))(params)
            updates, state = inner.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        def one_round(carry, _):
            anchor, inner_state, outer_state = carry
            (local, inner_state), _ = jax.lax.scan(step, (anchor, inner_state), length=STEPS)
            delta = jax.tree.map(jnp.subtract, anchor, local)
            updates, outer_state = outer.update(delta, outer_state, anchor)
            return (optax.apply_updates(anchor, updates), inner_state, outer_state), None

        carry = (params, inner.init(params), outer.init(params))
        (params, _, _), _ = jax.lax.scan(one_round, carry, length=ROUNDS)
        return params, losses(params)

    assert_at_the_minimum(*minimise(initial_params()))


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
