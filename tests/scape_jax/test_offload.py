"""Buffers that wait in host memory between steps: the same numbers, and they are there after every step."""

import jax
import jax.numpy as jnp
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, long, make_mesh
from tests.scape_jax.side_by_side import BLOCK, linear_loss, make_batches, make_params, on_host


def run(offload, **options):
    """Parameters and state on the host after three steps, and the kinds of memory of the state after each."""
    tx = scape_jax.scape(
        1e-2, 0.1, weight_decay=0.1, density_warmup_steps=2, block_size=BLOCK, axis_name="data", **options
    )
    step = scape_jax.make_train_step(linear_loss, tx, make_mesh(2), offload=offload)
    params = make_params()
    state, kinds = step.init(params), []
    for batch in make_batches(2, 3):
        kinds.append({name: memory(getattr(state, name)) for name in state._fields})
        params, state, _ = step(params, state, batch)
    kinds.append({name: memory(getattr(state, name)) for name in state._fields})
    assert jax.tree.map(lambda x: x.sharding, step.abstract_state(params)) == jax.tree.map(
        lambda x: x.sharding, state
    )
    figures = step.telemetry(state)
    return on_host((step.weights(params, state), state, figures)), kinds


def memory(tree):
    return {x.sharding.memory_kind for x in jax.tree.leaves(tree)}


@long
@pytest.mark.parametrize("sharded", [False, True])
def test_offloading_is_bit_exact_and_uses_host_memory(sharded):
    found, kinds = run(True, sharded=sharded)
    wanted, usual = run(False, sharded=sharded)
    assert_bit_equal(found, wanted)
    on_the_host = ["h", "master"] if sharded else ["h"]
    for where in kinds:
        assert {name for name, kind in where.items() if kind == {"pinned_host"}} >= set(on_the_host)
        assert where["mask"] == where["stats"] == usual[0]["mask"] != {"pinned_host"}


def test_offloading_without_host_memory_warns(monkeypatch, caplog):
    monkeypatch.setattr("_scape_common.memory.host_memory.HOST", "tape")
    tx = scape_jax.scape(1e-2, 0.1, axis_name="data")
    with pytest.raises(ValueError, match="offload needs devices with tape memory"):
        scape_jax.make_train_step(linear_loss, tx, make_mesh(2), offload=True)
    step = scape_jax.make_train_step(linear_loss, tx, make_mesh(2), offload="auto")
    assert "the buffers stay on the devices" in caplog.text
    state = step.init({"w": jnp.ones((64, 128))})
    assert memory(state.h) != {"pinned_host"}
