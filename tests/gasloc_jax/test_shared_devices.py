"""Workers that share devices take the rounds of workers with devices of their own."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gasloc_jax as gj
import scape_jax
from tests import own_models
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_mesh, make_params, on_host
from tests.helpers import assert_close, long

GASLOC = functools.partial(gj.gasloc, axis_name="worker")
# Name -> (workers, devices of an island), the outer optimizer, options of the round. test_backends.py has every method.
CASES = {
    "pairs, one worker alone": ((5, 1), GASLOC(), {}),
    "diloco in int8": ((4, 1), gj.diloco(axis_name="worker", payload_dtype="int8"), {}),
    "late fragments": ((4, 1), GASLOC(topology=gj.random_ring()), {"fragments": 3, "delay": 1}),
    "scape in islands": ((4, 2), GASLOC(island_axis="data"), {}),
    "diloco": ((4, 1), gj.diloco(axis_name="worker"), {"drift_weight": "steps", "reference_steps": 3}),
    "spice": ((4, 2), GASLOC(island_axis="data", payload_density=0.003), {"fragments": 3, "delay": 1}),
}


def shared(workers: int, island: int = 1, devices: int = 1, **options: Any) -> gj.SharedMesh:
    shape = {"worker": workers} | ({"data": island} if island > 1 else {})
    return gj.shared_mesh(shape, jax.devices()[:devices], **options)


@functools.cache
def records(name: str, mesh: Any) -> Any:
    """Four rounds with unequal numbers of steps; worker 0 spoils the second. Then what can be read from the state."""
    (workers, island), outer, options = CASES[name]
    inner = (
        scape_jax.scape(0.02, 0.25, block_size="leaf", axis_name="data") if island > 1 else optax.adamw(0.02)
    )
    round = gj.make_round(gj.make_local_step(loss_fn, inner), outer, mesh, **options)
    state, found = round.init(make_params()), []
    for number in range(4):
        batches = make_batches(workers, 4, seed=number)
        if number == 1:
            batches["scale"][0, 1] = np.nan
        state, metrics = round(state, batches, [4, 2, 3, 4, 2][:workers])
        found.append(on_host((state, metrics)))
    return found, round.mean_params(state), round.worker_params(state, 2), round.consensus_distance(state)


@long
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in CASES),
        ("late fragments", {"together": True}),
        ("scape in islands", {"devices": 2}),
        ("scape in islands", {"together": True}),
    ],
    ids=str,
)
def test_shared_devices_match_separate_devices(name, options):
    shape = CASES[name][0]
    assert_close(records(name, shared(*shape, **options)), records(name, make_mesh(*shape)), "params")


@long
def test_dropout_and_statistics_are_per_worker():
    def trained(mesh):
        round = gj.make_round(gj.make_local_step(own_models.loss_fn, optax.sgd(0.1)), GASLOC(), mesh)
        batches = jax.tree.map(lambda x: x.reshape(2, 2, 4, -1), own_models.make_batch(0))
        state, _ = round.local(round.init(own_models.Net(nnx.Rngs(0))), batches, 2)
        return own_models.values(round.worker_params(round.exchange(state), 1))

    assert_close(trained(shared(2)), trained(make_mesh(2)), "model")


def test_a_slow_worker_computes_its_own_steps_only():
    """A vmap would give each the steps of the busiest, and drop the results."""
    calls = []

    def step(params, state, batch):
        jax.debug.callback(lambda worker: calls.append(int(worker)), batch)
        return params, state, {}

    round = gj.make_round(gj.LocalStep(lambda params: (), step), GASLOC(), shared(3))
    round(round.init(jnp.ones(2)), np.repeat(np.arange(3)[:, None], 4, axis=1), [4, 1, 2])
    jax.effects_barrier()
    assert np.bincount(calls).tolist() == [4, 1, 2]


@long
def test_a_hundred_workers_mix_by_the_matrix_of_the_round():
    step = gj.LocalStep(lambda params: (), lambda params, state, batch: (params + batch, state, {}))
    outer = gj.local_gossip(gj.random_ring(), "worker")
    round, moves = gj.make_round(step, outer, shared(100)), np.arange(100, dtype=np.float32)
    state, _ = round(round.init(jnp.zeros(())), moves[:, None], 1)
    assert_close(state.params, outer.pool(100).matrix(0) @ moves, "params", dtype=jnp.float32)


@pytest.mark.parametrize("mesh_of", [make_mesh, shared])
@pytest.mark.parametrize(
    ("inner", "island", "message"),
    [
        (scape_jax.adamw(0.1, axis_name="worker"), 1, "must not communicate over the workers' axis"),
        (optax.adamw(0.1), 2, "does not average its gradients"),
    ],
)
def test_a_step_that_waits_for_other_workers_or_lets_an_island_go_apart_is_refused(
    inner, island, message, mesh_of
):
    round = gj.make_round(gj.make_local_step(loss_fn, inner), GASLOC(), mesh_of(2, island))
    with pytest.raises(ValueError, match=message):
        round(round.init(make_params()), make_batches(2, 2), 2)
