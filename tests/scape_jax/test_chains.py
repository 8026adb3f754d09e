"""Chains that train wrongly are refused by what they compute, whoever has written them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax
import scape_jax
from tests.helpers import long, make_mesh, marked_long

PARAMS, X = {"w": np.ones((8, 4), np.float32), "b": np.zeros(4, np.float32)}, np.eye(8, dtype=np.float32)
WARM_UP = optax.warmup_cosine_decay_schedule(0, 1e-3, 10, 100)


def by_hand(*links):
    def update(changes, before, params=None):
        after = []
        for link, state in zip(links, before, strict=True):
            changes, state = link.update(changes, state, params)
            after.append(state)
        return changes, after

    return optax.GradientTransformation(lambda params: [link.init(params) for link in links], update)


def scape(axis_name="data"):
    return scape_jax.scape(1e-2, axis_name=axis_name)


def loss_fn(params, x):
    return jnp.mean((x @ params["w"] + params["b"][None]) ** 2)


def step_of(tx, grad_fn):
    def step(params, state, x):
        updates, state = tx.update(grad_fn(params, x)[1], state, params)
        new = optax.apply_updates(params, updates)
        return new, state, optax.tree.sub(params, new)

    return step


def own_step(tx):
    with jax.set_mesh(make_mesh(2)):
        step = step_of(tx, scape_jax.value_and_grad(loss_fn, axis_name="data"))
        jax.jit(step).lower(PARAMS, jax.eval_shape(tx.init, PARAMS), X)


def ready_made(tx, workers=2):
    step = scape_jax.make_train_step(loss_fn, tx, workers)
    step.lower(PARAMS, step.abstract_state(PARAMS), np.tile(X, (2, 1)))


def in_pmap(tx):
    step = lambda params, x: step_of(tx, jax.value_and_grad(loss_fn))(params, tx.init(params), x)  # noqa: E731
    jax.pmap(step, "data", in_axes=(None, 0)).lower(PARAMS, X.reshape(2, 4, 8))


ROUTES = {"own": own_step, "ready-made": ready_made, "pmap": in_pmap, "shared": lambda tx: ready_made(tx, 16)}


@pytest.mark.parametrize("route", marked_long(ROUTES, "pmap", "shared"))
def test_a_chain_by_hand_is_refused_in_every_kind_of_step(route):
    with pytest.raises(ValueError, match="leave out the second optimizer"):
        ROUTES[route](by_hand(scape(), optax.adamw(WARM_UP)))
    with pytest.raises(ValueError, match=r"before the exchange.*clip_norm="):
        ROUTES[route](by_hand(optax.clip_by_global_norm(1.0), scape()))
    ROUTES[route](by_hand(optax.scale(0.5), scape(), optax.clip(1.0)))


SECOND = {
    "sgd": optax.sgd(0.1),
    "nesterov": optax.sgd(WARM_UP, 0.9, nesterov=True),
    "injected": optax.inject_hyperparams(optax.adamw)(1e-3),
    "one leaf": optax.masked(optax.adam(0.1), {"w": False, "b": True}),
    "guarded": optax.apply_if_finite(optax.adam(0.1), 3),
    "accumulated": optax.MultiSteps(optax.adam(0.1), 2),
    "ours": scape(None),
    "muon": optax.contrib.muon(0.1),
} | {
    name: getattr(optax, name)(0.1)
    for name in ("lion", "adafactor", "adagrad", "rmsprop", "lamb", "radam", "adabelief", "nadamw", "adamax")
}
HARMLESS = {
    "schedule": optax.scale_by_schedule(WARM_UP),
    "second rate": optax.masked(optax.scale(5.0), {"w": False, "b": True}),
    "smoothed": optax.chain(optax.clip_by_global_norm(1.0), optax.ema(0.5), optax.zero_nans()),
    "decay": optax.add_decayed_weights(-1e-3),
    "projected": optax.keep_params_nonnegative(),
    "as a pseudo-gradient": optax.chain(optax.scale(-1.0), optax.sgd(0.7, 0.9)),
    "every other step": optax.apply_every(2),
}


def lower_update(*links):
    tx = optax.chain(scape_jax.adamw(0.1), *links)
    state = jax.eval_shape(tx.init, PARAMS)
    jax.jit(tx.update).lower(PARAMS, state, PARAMS)


@pytest.mark.sampled
@pytest.mark.parametrize("name", SECOND)
def test_any_second_optimizer_is_refused(name):
    with pytest.raises(ValueError, match="leave out the second optimizer"):
        lower_update(SECOND[name])


@pytest.mark.sampled
@pytest.mark.parametrize("name", HARMLESS)
def test_links_that_keep_the_direction_are_accepted(name):
    lower_update(HARMLESS[name])


def test_a_refusal_is_repeated():
    tx = by_hand(scape_jax.adamw(0.1), optax.sgd(0.1))
    update, state = jax.jit(tx.update), tx.init(PARAMS)
    for _ in range(2):
        with pytest.raises(ValueError, match="second optimizer"):
            update(PARAMS, state, PARAMS)


@long
def test_outside_of_jit_the_next_call_refuses():
    def train(*links):
        tx = by_hand(scape(None), *links)
        params, state = PARAMS, tx.init(PARAMS)
        for _ in range(3):
            params, state, _ = step_of(tx, jax.value_and_grad(loss_fn))(params, state, X)

    train(optax.scale_by_schedule(WARM_UP))
    with pytest.raises(ValueError, match="leave out the second optimizer"):
        train(optax.adamw(WARM_UP))


@pytest.mark.parametrize("order", [1, -1])
def test_an_outer_optimizer_in_a_chain_by_hand_is_refused(order):
    tx = by_hand(*[optax.adamw(WARM_UP), gasloc_jax.gasloc()][::order])
    with pytest.raises(ValueError, match="the loss would climb"):
        jax.jit(step_of(tx, jax.value_and_grad(loss_fn))).lower(PARAMS, tx.init(PARAMS), X)
