"""What would go wrong without a word in a user's own code is told, and the advice works."""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import scape_jax
from tests.helpers import assert_bit_equal, assert_close, marked_long
from tests.scape_jax.own_steps import (
    batch_of,
    by_make_train_step,
    mesh_of,
    module_loss,
    scape,
    traced,
    trained,
    tree,
    tree_loss,
    tree_step,
)

FACTORIES = ("scape", "onebit", "adams", "adamw", "topk", "demo", "sparseloco", "distributed_lion")
TWO_LINES = r"axis_name='data', and .*scape_jax.value_and_grad\(loss_fn, axis_name='data'\)"


def dense_step(tx, params, state, batch):
    updates, state = tx.update(jax.grad(tree_loss)(params, batch), state, params)
    return optax.apply_updates(params, updates), state, None


@pytest.mark.parametrize("how", marked_long(["in_shardings", "arrays", "eager"], "arrays", "eager"))
def test_summed_gradients_without_an_axis_warn(how):
    tx, whole = optax.chain(scape(axis_name=None)), NamedSharding(mesh_of(), P())
    step, params = functools.partial(dense_step, tx), jax.device_put(tree(), whole)
    with pytest.warns(UserWarning, match=TWO_LINES) as told:
        if how == "eager":
            step(params, tx.init(params), batch_of(0))
        elif how == "arrays":
            jax.jit(step).lower(params, tx.init(params), batch_of(0))
        else:
            jax.jit(step, in_shardings=whole).lower(tree(), tx.init(tree()), batch_of(0))
    assert told[0].filename == __file__
    jax.jit(step).lower(tree(), tx.init(tree()), batch_of(0))  # on one device there is nothing to save


@pytest.mark.long
def test_summed_gradients_with_an_axis_warn_and_train_as_one_worker():
    """In float32, since several workers round int8 values otherwise than one, which changes later selections."""
    alone, tx = (scape(axis_name=name, payload_dtype=jnp.float32) for name in (None, "data"))
    wanted, *_ = trained(jax.jit(functools.partial(dense_step, alone)), tree(), alone.init(tree()), 3)
    with jax.set_mesh(mesh_of("explicit")), pytest.warns(UserWarning, match=TWO_LINES):
        found, *_ = trained(jax.jit(functools.partial(dense_step, tx)), tree(), tx.init(tree()), 3)
    assert_close(found, wanted, "params")


@pytest.mark.parametrize(("axis_name", "words"), [(None, "drift apart"), ("data", "Leave out their pmean")])
def test_mistakes_under_pmap_warn(axis_name, words):
    tx = scape(axis_name=axis_name)

    def step(params, batch):
        return tx.update(jax.lax.pmean(jax.grad(tree_loss)(params, batch), "data"), tx.init(params), params)

    with pytest.warns(UserWarning, match=words):
        jax.eval_shape(
            jax.pmap(step, "data", in_axes=(None, 0)),
            tree(),
            {k: x[:, None] for k, x in batch_of(0, 4).items()},
        )


REFUSED = {
    "clipping": (lambda: optax.chain(optax.clip_by_global_norm(1.0), scape()), "as clip_norm="),
    "clipping, nested": (
        lambda: optax.chain(optax.clip_by_global_norm(1.0), optax.scale(2.0), optax.chain(scape())),
        "as clip_norm=",
    ),
    "MultiSteps": (lambda: optax.MultiSteps(optax.chain(scape()), 2), r"accumulate=k\)"),
    "apply_if_finite": (lambda: optax.apply_if_finite(scape(), 3), "skip_nonfinite=True"),
    "flatten": (lambda: optax.flatten(scape()), "optax.flatten, which"),
    "no axis": (lambda: scape(axis_name=None), "Build it with axis_name='data'"),
    "adamw": (lambda: optax.adamw(1e-3), "chain scape_jax.compress.* or scape_jax.all_reduce_gradients"),
    "sgd": (lambda: optax.sgd(1e-3), "chain scape_jax.compress.* or scape_jax.all_reduce_gradients"),
    "masked": (
        lambda: optax.masked(scape(), {"in": True, "bias": False, "out": True}),
        "Give it to an optimizer of",
    ),
    "sharded": (lambda: scape(sharded=True), "needs scape_jax.make_train_step"),
    "skip_spike": (lambda: scape(skip_spike=1.0), "value=loss"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_use_is_refused_with_advice(name):
    make, advice = REFUSED[name]
    with pytest.raises(ValueError, match=advice):
        traced(make())


@pytest.mark.long
def test_clipping_is_refused_outside_jit_too():
    tx = REFUSED["clipping, nested"][0]()
    with jax.set_mesh(mesh_of()), pytest.raises(ValueError, match="as clip_norm="):
        tree_step(tx).__wrapped__(tree(), tx.init(tree()), batch_of(0))


@pytest.mark.long
def test_linear_transformations_may_come_before_the_exchange():
    def make():
        return optax.chain(optax.scale(0.5), scape(), optax.clip_by_global_norm(0.01))

    def step(params, state, batch):
        loss, grads = scape_jax.value_and_grad(tree_loss, axis_name="data", accumulate=2)(params, batch)
        updates, state = make().update(jax.tree.map(lambda g: g * (loss / loss), grads), state, params)
        return optax.apply_updates(params, updates), state, optax.tree.get(state, "grad_norm")

    wanted, *_ = by_make_train_step(tree_loss, make(), tree(), 3, accumulate=2)
    with jax.set_mesh(mesh_of()):
        found, _, norms = trained(jax.jit(step), tree(), make().init(tree()), 3)
    assert_close(found, wanted, "params")
    assert np.isfinite(norms).all()


@pytest.mark.parametrize("route", ["own", "ready-made"])
@pytest.mark.parametrize(
    "link", [optax.clip(1.0), optax.clip_by_global_norm(1.0), optax.centralize(), optax.zero_nans()]
)
def test_a_transformation_of_one_workers_gradient_is_refused_until_it_follows_the_exchange(route, link):
    def trace(*links):
        tx = optax.chain(*links, optax.sgd(0.1))
        if route == "own":
            return traced(tx)
        step = scape_jax.make_train_step(tree_loss, tx, mesh_of())
        return step.lower(tree(), step.abstract_state(tree()), batch_of(0))

    with pytest.raises(ValueError, match=r"before the exchange, .* one worker's gradient"):
        trace(link, scape_jax.all_reduce_gradients("data"))
    trace(scape_jax.all_reduce_gradients("data"), link)


def test_a_norm_of_local_gradients_is_refused_with_scape_too():
    def step(params, state, batch):
        grads = scape_jax.value_and_grad(tree_loss, axis_name="data")(params, batch)[1]
        return scape().update(grads, state, params), optax.tree.norm(grads)

    with jax.set_mesh(mesh_of()), pytest.raises(ValueError, match=r"have not been averaged.*'grad_norm'"):
        jax.jit(step).lower(tree(), scape().init(tree()), batch_of(0))


def test_the_advice_for_parameters_that_are_sharded_over_the_workers_works():
    def init(mesh, axis):
        with jax.set_mesh(mesh):
            scape(axis_name="fsdp").init(jax.device_put(tree()["in"], P(axis)))

    with pytest.raises(
        ValueError,
        match=r"axes \('fsdp', 'shard'\) in place of \('fsdp',\). Shard the parameters over 'shard'",
    ):
        init(mesh_of("explicit", fsdp=4), "fsdp")
    init(mesh_of("explicit", fsdp=2, shard=2), "shard")


def test_a_mask_that_is_computed_from_the_gradients_is_refused():
    def frozen(mask):
        return optax.chain(optax.masked(optax.set_to_zero(), mask), scape_jax.adams(1e-3, axis_name="data"))

    by_rank = functools.partial(jax.tree.map, lambda x: x.ndim == 1)
    with pytest.raises(ValueError, match=r"one more axis.* labels\(params\)"):
        traced(frozen(by_rank))
    traced(frozen(by_rank(tree())))


def test_out_shardings_that_replicate_the_state_are_refused():
    with jax.set_mesh(mesh_of()):
        tx = optax.chain(scape_jax.onebit(1e-3, axis_name="data"))
        step, state = tree_step(tx).__wrapped__, tx.init(tree())
        with pytest.raises(ValueError, match="out_shardings replicate the optimizer's state"):
            jax.jit(step, out_shardings=P()).lower(tree(), state, batch_of(0))
        specs = scape_jax.state_specs(jax.eval_shape(tx.init, tree()), "data")
        advised = jax.tree.map(lambda spec: NamedSharding(mesh_of(), spec), specs)
        jax.jit(step, out_shardings=(P(), advised, P())).lower(tree(), state, batch_of(0))
        with_twins = lambda *args: (step(*args), jax.tree.map(jnp.zeros_like, state))  # noqa: E731
        jax.jit(with_twins, out_shardings=((P(), advised, P()), P())).lower(tree(), state, batch_of(0))


def test_a_state_that_pmap_does_not_map_is_refused():
    tx, batch = scape_jax.topk(1e-3, axis_name="data"), {k: x[:, None] for k, x in batch_of(0, 4).items()}

    def lowered(axis):
        step = lambda batch: tree_step(tx).__wrapped__(tree(), tx.init(tree()), batch)  # noqa: E731
        jax.pmap(step, "data", out_axes=axis).lower(batch)

    with pytest.raises(ValueError, match=r"same on all replicas.* out_axes=0"):
        lowered(None)
    lowered(0)


def test_a_state_of_other_workers_is_refused():
    with jax.set_mesh(mesh_of(data=2)):
        state = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), jax.eval_shape(scape().init, tree()))
    with jax.set_mesh(mesh_of()), pytest.raises(ValueError, match=r"resize_workers\(opt_state, 4\)"):
        tree_step(scape()).trace(tree(), state, batch_of(0))


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.long)])
def test_aliased_arrays_train_like_copies(workers):
    """Among the parameters, as a view of the same memory, and in the part that is not trained."""

    def model(same):
        mesh = NamedSharding(mesh_of(data=workers), P())
        w = jax.device_put(jnp.eye(64), mesh)
        again = (lambda: jax.device_put(w, mesh)) if same else w.copy
        return {"params": {"a": w, "b": w if same else again(), "c": again()}, "teacher": again()}

    def loss_fn(model, batch):
        a, b, c = model["params"].values()
        return jnp.mean((batch["x"] @ a @ b @ c - batch["y"] @ model["teacher"]) ** 2)

    tx, mesh = scape_jax.adams(1e-2, axis_name="data"), mesh_of(data=workers)
    assert_bit_equal(
        *(by_make_train_step(loss_fn, tx, model(same), 2, mesh, wrt="params")[0] for same in (True, False))
    )


@pytest.mark.long
def test_cloned_layers_train_separately():
    layer = nnx.Linear(64, 64, rngs=nnx.Rngs(0))
    model, *_ = by_make_train_step(module_loss, scape(), nnx.Sequential(layer, nnx.clone(layer)), 2)
    assert not np.array_equal(*(x.kernel[...] for x in model.layers))


@pytest.mark.parametrize("name", FACTORIES)
def test_state_has_no_aliased_arrays(name):
    leaves = jax.tree.leaves(getattr(scape_jax, name)(1e-3).init(tree()))
    assert len(set(map(id, leaves))) == len(leaves)


@pytest.mark.parametrize("name", marked_long(FACTORIES, *FACTORIES[2:], "scape"))
def test_injected_decays_that_bfloat16_rounds_to_one_are_detected(name):
    factory = getattr(scape_jax, name)
    known = inspect.signature(factory).parameters
    decays = {key: 0.999 for key in ("b1", "b2", "momentum_decay") if key in known}
    tx = optax.inject_hyperparams(factory)(1e-2, **decays)
    params = {"w": jnp.zeros((64, 64), jnp.bfloat16)}
    state, update = tx.init(params), jax.jit(tx.update)
    assert all(state.hyperparams[key] == 1 for key in decays)
    for i in range(3):
        updates, state = update({"w": jnp.asarray(batch_of(i, 64)["x"], jnp.bfloat16)}, state, params)
        assert np.isfinite(moved := np.asarray(updates["w"], np.float32)).all() and moved.any()


@pytest.mark.parametrize("name", FACTORIES)
def test_a_leaf_of_2_to_the_31_entries_is_traced_or_named(name):
    params, tx = (
        {"embedding": jax.ShapeDtypeStruct((1 << 15, 1 << 16), jnp.float32)},
        getattr(scape_jax, name)(1e-3),
    )
    try:
        jax.eval_shape(tx.update, params, jax.eval_shape(tx.init, params), params)
    except ValueError as error:
        assert "'embedding'. Shard it" in str(error) and not name.startswith("adam")


@pytest.mark.long
@pytest.mark.parametrize("name", ["scape", "onebit"])
def test_huge_leaf_is_traced_in_shards(name):
    tx = getattr(scape_jax, name)(1e-3, axis_name="data")
    step = scape_jax.make_train_step(
        lambda p, x: p["e"][x].sum(), tx, mesh_of(data=2, model=4), param_specs=P("model")
    )
    assert step.abstract_state({"e": jax.ShapeDtypeStruct((1 << 15, 1 << 16), jnp.float32)})


def test_bfloat16_parameters_that_lose_updates_warn():
    params = {"scale": jnp.ones(8, jnp.bfloat16), "w": jnp.full((8, 8), 0.02, jnp.bfloat16)}
    schedule = optax.warmup_cosine_decay_schedule(0.0, 1e-3, 10, 100)
    lost = functools.partial(pytest.warns, UserWarning, match="'scale' is stored in bfloat16.* float32")
    with lost():
        scape_jax.make_train_step(
            tree_loss, optax.chain(scape_jax.onebit(schedule, axis_name="data")), 1
        ).init(params)
    with lost():
        scape_jax.adamw(1e-3).init(params)
    with jax.set_mesh(mesh_of()):
        with lost():
            jax.eval_shape(scape_jax.scape(schedule, axis_name="data").init, params)
        jax.eval_shape(scape_jax.scape(1e-2, axis_name="data").init, params)
        scape_jax.scape(1e-3, axis_name="data").init({"w": params["w"]})


@pytest.mark.parametrize("accumulate", [1, pytest.param(2, marks=pytest.mark.long)])
def test_integer_leaves_can_be_excluded_as_advised(accumulate):
    params = lambda: tree() | {"order": (1 << 30) + jnp.arange(64)}  # noqa: E731
    loss_fn = lambda p, batch: tree_loss(p, batch | {"x": batch["x"][:, p["order"] % 64]})  # noqa: E731
    with pytest.raises(
        TypeError, match=r"'order' of dtype int32.* wrt= .* optax.set_to_zero by optax.partition"
    ):
        by_make_train_step(loss_fn, scape(), params(), 1)
    labels = dict.fromkeys(tree(), "train") | {"order": "keep"}
    tx = optax.partition(
        {"train": scape_jax.adams(1e-3, axis_name="data"), "keep": optax.set_to_zero()}, labels
    )
    found, *_ = by_make_train_step(loss_fn, tx, params(), 2, accumulate=accumulate)
    assert_bit_equal(found["order"], params()["order"])
    assert not np.array_equal(found["in"], tree()["in"])
