"""SCAPE inside optax's wrappers: injected hyperparameters, masks, accumulation.

Each wrapper is compared with what it means for the plain optimizer.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, assert_close
from tests.scape_jax.contract_table import SCAPE, make_grads, make_params


def take_steps(tx: Any, params: Any, num_steps: int = 2, grads: Any = None) -> tuple[Any, Any, list[Any]]:
    """(params, state, updates) of jitted steps on seeded gradients."""
    update, state, seen = jax.jit(tx.update), tx.init(params), []
    for seed in range(num_steps):
        updates, state = update(make_grads(params, seed) if grads is None else grads[seed], state, params)
        params = optax.apply_updates(params, updates)
        seen.append(updates)
    return params, state, seen


@functools.cache
def plain(num_steps: int = 2) -> tuple[Any, Any, list[Any]]:
    return take_steps(SCAPE(), make_params(), num_steps)


# Hyperparameters --------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"rule": "paper"}], ids=str)
def test_injected_hyperparameters_change_nothing(options):
    """Traced b1, b2, eps, clip_norm and weight decay do what the numbers do."""
    inject = optax.inject_hyperparams(scape_jax.scape, static_args=scape_jax.STATIC_ARGS)
    tx = inject(
        0.05,
        density=0.25,
        block_size=64,
        density_warmup_steps=0,
        weight_decay=0.1,
        **options,
    )
    state = tx.init(make_params())
    assert set(state.hyperparams) == {"learning_rate", "b1", "b2", "eps", "weight_decay", "clip_norm"}
    wanted = take_steps(SCAPE(density_warmup_steps=0, weight_decay=0.1, **options), make_params())
    got = take_steps(tx, make_params())
    assert_close(got[0], wanted[0])
    assert_bit_equal(got[1].inner_state.mask, wanted[1].mask)


STATIC_NUMBERS = {
    scape_jax.scape: {
        "density": 0.25,
        "block_size": 64,
        "density_warmup_steps": 3,
    },
    scape_jax.topk: {"density": 0.25, "block_size": 64},
    scape_jax.demo: {"density": 0.25},
    scape_jax.sparseloco: {"block_size": 64},
    scape_jax.onebit: {"density": 0.25},
}


@pytest.mark.parametrize("make", STATIC_NUMBERS)
def test_injecting_a_static_number_says_what_to_do(make):
    """A density must not be traced: shapes follow from it."""
    for name, value in STATIC_NUMBERS[make].items():
        with pytest.raises(TypeError, match=rf"{name} .*static_args=\('{name}',\)"):
            optax.inject_hyperparams(make)(0.05, **{name: value}).init(make_params())


@pytest.mark.long
@pytest.mark.parametrize("make", [scape_jax.scape, scape_jax.adams])
@pytest.mark.parametrize(
    "mask",
    [
        {"layer": {"kernel": True, "bias": True}, "odd": False, "temp": True},
        {"layer": True, "odd": False, "temp": True},
        lambda params: {"layer": True, "odd": False, "temp": True},
    ],
    ids=["tree", "prefix", "function"],
)
def test_weight_decay_mask_is_applied(make, mask):
    params = make_params()
    zero = jax.tree.map(jnp.zeros_like, params)
    tx = make(0.5, weight_decay=0.1, weight_decay_mask=mask)
    updates, _ = jax.jit(tx.update)(zero, tx.init(params), params)
    wanted = {name: jax.tree.map(lambda p: -0.05 * p, sub) for name, sub in params.items()}
    assert_close(updates, {**wanted, "odd": zero["odd"]})


# Masks ------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_masked_out_leaves_have_no_state_and_pass_through():
    chosen = {"layer": {"kernel": True, "bias": True}, "odd": False, "temp": True}
    params, state, updates = take_steps(optax.masked(SCAPE(), chosen), make_params())
    inner = state.inner_state
    for field in (inner.h, inner.mask, inner.next_mask):
        assert jax.tree.leaves(field["odd"]) == []
    assert_bit_equal(updates[0]["odd"], make_grads(make_params(), 0)["odd"])
    # The clip factor is that of the leaves inside the mask.
    alone = {k: v for k, v in make_params().items() if k != "odd"}
    grads = [{k: v for k, v in make_grads(make_params(), seed).items() if k != "odd"} for seed in range(2)]
    wanted, _, _ = take_steps(SCAPE(), alone, grads=grads)
    assert_bit_equal({k: v for k, v in params.items() if k != "odd"}, wanted)


# Odd trees --------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_none_and_empty_leaves_change_no_other():
    """None stays None; zero entries have no largest one, and 0/0 poisons a norm."""
    params = {**make_params(), "nothing": None, "empty": jnp.zeros((0, 10))}
    got, state, updates = take_steps(SCAPE(), params)
    assert got.pop("nothing") is None and updates[0]["nothing"] is None and state.h["nothing"] is None
    assert updates[0]["empty"].shape == got.pop("empty").shape == (0, 10)
    assert bool(jnp.isfinite(scape_jax.telemetry(state)["density"]))
    assert_bit_equal(got, plain()[0])


@pytest.mark.sampled
@pytest.mark.parametrize(
    "tx", [SCAPE(), scape_jax.topk(0.1), scape_jax.adams(0.1)], ids=["scape", "topk", "adams"]
)
def test_an_empty_leaf_has_an_empty_update(tx):
    params = {"e": jnp.zeros((0, 10))}
    updates, state = jax.jit(tx.update)(params, tx.init(params), params)
    assert updates["e"].shape == (0, 10)
    assert all(bool(jnp.isfinite(x).all()) for x in jax.tree.leaves(state))


@pytest.mark.parametrize("tree", [{}, None, (), jnp.ones((8, 24)), [jnp.ones((8, 24)), (jnp.ones(3),)]])
def test_any_pytree_is_accepted(tree):
    state = SCAPE().init(tree)
    updates, new_state = jax.eval_shape(SCAPE().update, tree, state, tree)
    assert jax.tree.structure(updates) == jax.tree.structure(tree)
    assert jax.tree.structure(new_state) == jax.tree.structure(state)


def test_scalars_and_tiny_leaves_move_as_under_adams():
    """A scalar and a leaf of 3, where k would round to 0, are exchanged whole, in every step."""
    params = {"w": jnp.ones((4, 4)), "temp": jnp.ones(()), "three": jnp.ones((3, 1))}
    got, _, _ = take_steps(scape_jax.scape(0.05, 0.1), params, 3)
    assert_close(got, take_steps(scape_jax.adams(0.05), params, 3)[0])


# Accumulation and safety ------------------------------------------------------------------------------------


@pytest.mark.long
def test_multi_steps_of_equal_gradients_is_one_step():
    tx = optax.MultiSteps(SCAPE(), 2)
    params, state, update = make_params(), tx.init(make_params()), jax.jit(tx.update)
    for seed in (0, 0, 1, 1):
        updates, state = update(make_grads(params, seed), state, params)
        params = optax.apply_updates(params, updates)
    assert_close(params, plain()[0])


@pytest.mark.long
def test_apply_if_finite_rejects_a_step_and_continues():
    tx = optax.apply_if_finite(SCAPE(skip_nonfinite=False), 3)
    params, update = make_params(), jax.jit(tx.update)
    bad = make_grads(params, 0)
    bad["temp"] = jnp.float32(jnp.nan)
    updates, state = update(bad, tx.init(params), params)
    assert all(bool((u == 0).all()) for u in jax.tree.leaves(updates))
    assert_bit_equal(state.inner_state, SCAPE().init(params))
    for seed in range(2):
        updates, state = update(make_grads(params, seed), state, params)
        params = optax.apply_updates(params, updates)
    assert int(state.total_notfinite) == 1
    assert_close(params, plain()[0])
