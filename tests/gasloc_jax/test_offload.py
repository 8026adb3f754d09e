"""The outer state waits in host memory: the same bits, and every buffer where it belongs after each half and round."""

import jax
import jax.numpy as jnp
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_mesh, make_params, on_host
from tests.helpers import assert_bit_equal

STEPS = 3


def make_round(**options):
    step = gj.make_local_step(loss_fn, optax.adamw(0.02))
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=8)
    return gj.make_round(step, outer, make_mesh(2), **options)


def kinds(state):
    """Memory of each part of the state, numbers of each worker aside."""
    parts = {name: getattr(state, name) for name in ("params", "inner", "outer")}
    return {
        name: {x.sharding.memory_kind for x in jax.tree.leaves(tree) if x.ndim > 1}
        for name, tree in parts.items()
    }


@pytest.mark.long
@pytest.mark.parametrize("fragments", [1, 2])
def test_offloading_is_bit_exact_and_uses_host_memory(fragments):
    plain, away = (make_round(fragments=fragments, offload=offload) for offload in (False, True))
    states = [plain.init(make_params()), away.init(make_params())]
    wanted = {"params": {"device"}, "inner": {"device"}, "outer": {"pinned_host"}}
    assert kinds(states[1]) == kinds(away.abstract_state(make_params())) == wanted
    for t in range(4):
        batches = make_batches(2, STEPS, seed=t)
        for i, round in enumerate((plain, away)):
            whole_or_half = round if t < 2 else round.local
            states[i], _ = whole_or_half(states[i], batches, STEPS)
            if t >= 2:
                states[i] = round.exchange(states[i])
        assert kinds(states[1]) == wanted
    assert_bit_equal(*map(on_host, states))


def test_a_delay_needs_the_outer_state_at_once():
    with pytest.raises(ValueError, match="does not work with offload"):
        make_round(delay=1, offload=True)
