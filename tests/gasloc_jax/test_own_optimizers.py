"""Outer optimizers among optax's own: in a chain with an inner one, under inject_hyperparams, beside odd leaves.

Where an error or a warning gives advice, it is followed. Warnings are errors here, so what passes has given none.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
import scape_jax
from tests.gasloc_jax.own_steps import TX, batch_of, plain_loss, plain_params, plain_step
from tests.gasloc_jax.side_by_side import mesh_of
from tests.gasloc_jax.test_errors import raises
from tests.helpers import assert_bit_equal, long, marked_long

W = {"w": np.ones(4, np.float32)}
BATCHES = np.arange(1, 17, dtype=np.float32).reshape(2, 2, 4) / 8
CLIMBS = r"the loss would climb.*gasloc_jax.with_gossip\(step, gasloc_jax.gasloc\(axis_name='data'\)"


def loss_fn(params, x):
    return jnp.mean((params["w"] * x.reshape(4)) ** 2)


def round_of(outer=None, inner=None, mesh=None, loss_fn=loss_fn, **options):
    local_step = gj.make_local_step(loss_fn, inner or optax.sgd(0.1), **options)
    return gj.make_round(local_step, outer or gj.diloco(axis_name="data"), mesh or mesh_of(data=2), "data")


def one_update(tx, params):
    return tx.update(params, tx.init(params), params)[0]


WRONG = {
    "adamw": lambda outer: optax.chain(optax.adamw(3e-3), outer),
    "sgd": lambda outer: optax.chain(optax.clip(1.0), optax.sgd(0.1), outer),
    "warm-up": lambda outer: optax.chain(optax.adamw(optax.linear_schedule(0, 1e-3, 100)), outer),
    "injected": lambda outer: optax.chain(optax.inject_hyperparams(optax.adamw)(1e-3), outer),
    "nested": lambda outer: optax.chain(optax.lion(1e-3), optax.masked(optax.chain(outer), {"w": True})),
    "outer first": lambda outer: optax.chain(outer, optax.adamw(3e-3)),
}
RIGHT = {
    "alone": optax.chain,
    "clipped": lambda outer: optax.chain(optax.clip_by_global_norm(1.0), outer),
    "of a drift": lambda outer: optax.chain(optax.scale(-1.0), outer),
    "one local step": lambda outer: optax.chain(optax.adamw(3e-3), optax.scale(-1.0), outer),
    "smoothed": lambda outer: optax.chain(outer, optax.ema(0.5)),
}


@pytest.mark.parametrize("name", WRONG)
def test_chain_of_inner_and_outer_optimizer_is_refused(name):
    with pytest.raises(ValueError, match=CLIMBS):
        jax.jit(one_update, static_argnums=0).lower(WRONG[name](gj.gasloc()), W)


@pytest.mark.parametrize("name", RIGHT)
def test_other_chains_are_left_alone(name):
    jax.jit(one_update, static_argnums=0).lower(RIGHT[name](gj.gasloc()), W)


def in_pmap(tx):
    jax.pmap(lambda params: one_update(tx, params), "data")({"w": np.ones((2, 4), np.float32)})


def in_shard_map(tx):
    options = {"mesh": mesh_of(True, data=2), "in_specs": P(), "out_specs": P(), "check_vma": False}
    jax.jit(jax.shard_map(lambda params: one_update(tx, params), **options)).trace(W)


def in_round(tx):
    run = round_of(inner=tx)
    run.lower(run.abstract_state(W), BATCHES)


PLACES = {"pmap": in_pmap, "shard_map": in_shard_map, "make_round": in_round}


@pytest.mark.parametrize("axis", [None, "data"])
@pytest.mark.parametrize("place", marked_long(PLACES, "pmap", "make_round"))
def test_the_chain_is_refused_in_every_kind_of_step(place, axis):
    tx = WRONG["adamw"](gj.gasloc(axis_name=axis))
    with pytest.raises(ValueError, match=CLIMBS):
        PLACES[place](tx)


@long
@pytest.mark.parametrize(("inner", "axis"), [("adamw", None), ("scape", "data")])
def test_the_chain_is_refused_in_make_train_step(inner, axis):
    """It takes only chains that begin with an exchange of gradients."""
    links = [scape_jax.all_reduce_gradients("data"), optax.adamw(0.1)]
    if inner == "scape":
        links = [scape_jax.scape(0.1, density=0.5, axis_name="data")]
    step = scape_jax.make_train_step(loss_fn, optax.chain(*links, gj.gasloc(axis_name=axis)), mesh_of(data=2))
    with pytest.raises(ValueError, match=CLIMBS):
        step(W, step.init(W), BATCHES[0])


def test_an_unbound_axis_does_not_advise_to_drop_it():
    with raises(ValueError, "not bound here .. gasloc_jax.with_gossip(step, .. step.init(state)") as error:
        WRONG["adamw"](gj.gasloc(axis_name="data")).init(W)
    assert "None" not in str(error.value)


@long
def test_advice_of_the_chain_warning_trains():
    """To the letter: without a mesh, so that every device is a worker."""
    step = gj.with_gossip(plain_step, gj.gasloc(axis_name="data"), local_steps=10)
    params, opt_state = step.init(plain_params(), TX.init(plain_params()))
    for i in range(30):
        params, opt_state, _ = step(params, opt_state, batch_of(i))
    assert len(params["in"]) == jax.device_count()
    assert plain_loss(step.mean(params), batch_of(99)) < 0.5 * plain_loss(plain_params(), batch_of(99))


FACTORIES = "gasloc nesterov_gossip diloco local_sgd local_gossip local_dadam dadam noloco".split()
NARROW = {"w": np.ones(4, jnp.bfloat16)}


def injected(factory, *static):
    return optax.inject_hyperparams(factory, static_args=(*gj.STATIC_ARGS, *static))


@pytest.mark.parametrize("name", FACTORIES)
def test_static_args_fit_every_factory(name):
    jax.eval_shape(lambda: one_update(injected(getattr(gj, name))(payload_dtype=jnp.int8), W))


def test_injected_density_is_refused():
    with raises(ValueError, 'static_args=(*gasloc_jax.STATIC_ARGS, "payload_density")'):
        injected(gj.gasloc)(payload_density=0.1).init(W)
    jax.eval_shape(lambda: one_update(injected(gj.gasloc, "payload_density")(payload_density=0.1), W))


def test_a_momentum_that_is_rounded_to_one_is_refused():
    with raises(ValueError, "gamma must be below 1, got 1 in bfloat16: .. Add 'gamma' to its static_args"):
        injected(gj.nesterov_gossip)(gamma=0.999).init(NARROW)
    injected(gj.nesterov_gossip)(gamma=0.9).init(NARROW)


@long
@pytest.mark.parametrize("name", ["momentum", "b2"])
def test_a_decay_that_is_rounded_to_one_in_a_round_is_refused(name):
    def made(*static):
        if name == "b2":
            return round_of(inner=optax.inject_hyperparams(optax.adam, static_args=static)(0.1, b2=0.999))
        return round_of(injected(gj.diloco, *static)(momentum=0.999, axis_name="data"))

    with raises(ValueError, f"{name} must be below 1, got 1 in bfloat16: .. Add {name!r} to its static_args"):
        made().init(NARROW)
    run = made(name)
    with pytest.warns(UserWarning, match="'w' is bfloat16"):
        state = run.init(NARROW)
    state, metrics = run(state, BATCHES, 2)
    assert not metrics["skipped"].any() and (np.asarray(state.params["w"], np.float32) < 1).all()


@long
def test_low_precision_parameters_train_when_kept_in_float32():
    """At this rate they would never move; in float32, and cast for the loss, they do."""
    with pytest.warns(UserWarning, match="'w' is bfloat16, .* Keep the parameters in float32 and cast"):
        gj.with_gossip(plain_step, gj.diloco(axis_name="data"), 2).init(NARROW)
    cast = lambda params, x: loss_fn(optax.tree.cast(params, jnp.bfloat16), x)  # noqa: E731
    run = round_of(inner=optax.adam(1e-4), loss_fn=cast)
    assert (run(run.init(W), BATCHES, 2)[0].params["w"] < 1).all()


@long
def test_integer_leaf_is_left_unchanged():
    order = np.arange(4)[::-1]
    with raises(TypeError, "got int32 in 'order'. .. with wrt=\"params\" for make_local_step"):
        round_of().init(W | {"order": order})
    run = round_of(loss_fn=lambda model, x: loss_fn(model["params"], x[model["fixed"]]), wrt="params")
    model = run.mean_params(run(run.init({"params": W, "fixed": order}), BATCHES, 2)[0])
    assert model["fixed"].tolist() == order.tolist() and (model["params"]["w"] < 1).all()


def test_a_leaf_that_spice_cannot_number_is_refused():
    half = jax.ShapeDtypeStruct((1 << 15, 1 << 15), jnp.float32)
    spice = round_of(gj.gasloc(axis_name="data", payload_density=0.1))
    with raises(
        ValueError, "fewer than 2**31 entries .. got 2147483648 in 'w'. Split it into several leaves"
    ):
        spice.abstract_state({"w": half.update(shape=(1 << 15, 1 << 16))})
    spice.abstract_state({"w": half, "v": half})


@long
def test_aliased_arrays_train_like_copies():
    """In the model, and in a state that the user has put together; a buffer that is donated twice ends the process."""
    w, results = jnp.ones(4), []
    run = round_of(loss_fn=lambda params, x: loss_fn(params, x * params["v"]))
    for twice in (False, True):
        state = run.init({"w": w, "v": w})
        if twice:
            state = state._replace(params=dict.fromkeys("wv", state.params["w"]), steps=state.round)
        results.append(run(state, BATCHES, 2)[0].params)
    assert_bit_equal(*results)


@long
def test_resizing_mid_round_keeps_the_round_count():
    two, four = round_of(), round_of(mesh=mesh_of(data=4))
    state, _ = two.local(two.init(W), BATCHES, 2)
    with raises(ValueError, "between the two halves of a round .. with the old workers first"):
        four.resize(state)
    state, _ = four(four.resize(jax.device_get(two.exchange(state))), np.tile(BATCHES, (2, 1, 1)), 2)
    assert state.round.tolist() == [2] * 4


@long
def test_reduce_on_plateau_sees_the_island_mean_loss():
    """It belongs to the inner optimizer, where the devices of an island must give it the same loss."""
    plateau, mesh = optax.contrib.reduce_on_plateau(), mesh_of(data=2, island=2)
    with raises(ValueError, "has no loss to give it .. Chain that to the inner optimizer"):
        round_of(gj.gasloc(optax.chain(optax.sgd(0.7), plateau), axis_name="data")).init(W)
    batches = np.arange(16, dtype=np.float32).reshape(2, 1, 2, 4)
    run = round_of(None, optax.chain(scape_jax.adams(0.1, axis_name="island"), plateau), mesh)
    state, metrics = run(run.init(W), batches, 1)
    for shard in state.inner[1].best_value.addressable_shards:
        assert shard.data.tolist() == np.asarray(metrics["loss"])[shard.index].tolist()
    alone = round_of(None, optax.chain(optax.sgd(0.1), plateau), mesh)
    with raises(ValueError, "does not average its gradients"):
        alone(alone.init(W), batches, 1)
