"""scape_jax.value_and_grad takes the loss functions that people have, and gives what jax.value_and_grad does, by worker."""

import dataclasses
import functools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import scape_jax
from scape_gasloc import models
from tests.helpers import assert_bit_equal, assert_close, marked_long
from tests.scape_jax.own_steps import (
    KINDS,
    Module,
    batch_of,
    mesh_of,
    module_step,
    numbers,
    scape,
    tree,
    tree_loss,
)

ours = functools.partial(scape_jax.value_and_grad, axis_name="data")


def mean_over_workers(grads):
    return [np.asarray(x).mean(axis=0) for x in jax.tree.leaves(grads)]


def assert_as_jax(loss_fn, *args, argnums=0, has_aux=False, **options):
    wanted, dense = jax.jit(jax.value_and_grad(loss_fn, argnums, has_aux))(*args)
    step = jax.jit(ours(loss_fn, argnums=argnums, has_aux=has_aux, **options))
    found, grads = step(*args)
    assert_close((found, mean_over_workers(grads)), (wanted, jax.tree.leaves(dense)), "model")
    return scape_jax.traffic(step.lower(*args).compile())


@pytest.mark.parametrize(
    "case", marked_long(["auto 2", "explicit 1", "explicit 2"], "explicit 1", "explicit 2")
)
def test_auxiliary_values_match_the_global_batch(case):
    def loss_fn(x, params, y, step):
        out = x @ params["in"] @ params["out"]
        aux = {
            "rows": out,
            "by layer": jnp.stack([out, 2 * out]),
            "tokens": out.reshape(-1),
            "mean": out.mean(axis=0),
            "hits": jnp.sum(y > 0),
            "next": step + 1,
            "nothing": None,
            "from shapes": [jnp.asarray(y.size), jnp.ones_like(y).sum(), len(x)],
            "constant": jnp.array(0.5),
        }
        return jnp.mean((out - y) ** 2), aux

    kind, accumulate = case.split()
    with jax.set_mesh(mesh_of(kind)):
        x, y = batch_of(0).values()
        assert_as_jax(
            loss_fn, x, tree(), y, jnp.int32(7), argnums=1, has_aux=True, accumulate=int(accumulate)
        )


@pytest.mark.parametrize("kind", marked_long(KINDS, "explicit"))
def test_each_worker_and_micro_batch_draws_its_own_numbers(kind):
    def step(params, batch, closed, passed):
        def loss_fn(params, batch, key, *, flag):
            assert flag == "as it is"
            return tree_loss(params, batch), [jax.random.normal(k, (len(batch["x"]),)) for k in (closed, key)]

        return ours(loss_fn, has_aux=True, accumulate=2)(params, batch, passed, flag="as it is")[0][1]

    with jax.set_mesh(mesh_of(kind)):
        for keys in ((jax.random.key(1), jax.random.PRNGKey(2)), (jax.random.PRNGKey(1), jax.random.key(2))):
            for drawn, key in zip(jax.jit(step)(tree(), batch_of(0), *keys), keys, strict=True):
                assert len(set(np.asarray(drawn))) == 16
                assert_bit_equal(np.asarray(drawn)[:2], jax.random.normal(key, (2,)))


@pytest.mark.long
def test_nnx_objects_among_the_arguments_and_a_filter_are_accepted():
    @nnx.jit
    def step(model, optimizer, rngs, batch):
        def loss_fn(model, rngs, *, batch):
            noise = rngs.normal((len(batch["x"]), 64))
            return jnp.mean((model(batch["x"] + noise) - batch["y"]) ** 2), noise[:, 0]

        (_, noise), grads = ours(loss_fn, nnx.DiffState(0, nnx.LoRAParam), True)(model, rngs, batch=batch)
        optimizer.update(model, grads)
        return noise

    with jax.set_mesh(mesh_of("explicit")):
        model, rngs = nnx.LoRALinear(64, 64, lora_rank=4, rngs=nnx.Rngs(0)), nnx.Rngs(1)
        kernel, optimizer = np.asarray(model.kernel[...]), nnx.Optimizer(model, scape(), wrt=nnx.LoRAParam)
        noise = np.concatenate([np.asarray(step(model, optimizer, rngs, batch_of(0))) for _ in range(2)])
    assert len(set(noise)) == 32 and int(rngs.default.count[...]) == 2
    assert_bit_equal(model.kernel[...], kernel)
    assert np.asarray(model.lora.lora_b[...]).any()


@pytest.mark.long
def test_a_tuple_of_modules_and_variables_as_arguments_are_accepted():
    def run(value_and_grad):
        @nnx.jit
        def step(modules, shift, keys, x):
            loss_fn = lambda m, shift, keys, x: jnp.mean(m[1](m[0](x)) ** 2 * shift["v"][...][None])  # noqa: E731
            return value_and_grad(loss_fn)(modules, shift, keys, x)[1]

        modules = nnx.Linear(64, 8, rngs=nnx.Rngs(0)), nnx.BatchNorm(8, rngs=nnx.Rngs(0))
        shift, keys = nnx.State({"v": nnx.Variable(jnp.arange(8.0))}), jax.random.split(jax.random.key(0), 3)
        # Each worker has the same rows, and so the statistics of the whole batch.
        grads = step(modules, shift, keys, np.tile(batch_of(0, 4)["x"], (4, 1)))
        assert type(grads) is tuple
        return modules[1].mean[...], grads[1]

    mean, dense = run(nnx.value_and_grad)
    with jax.set_mesh(mesh_of()):
        found, grads = run(ours)
    assert_close((found, mean_over_workers(grads)), (mean, jax.tree.leaves(dense)), "model")


@pytest.mark.long
def test_a_batch_that_is_not_finite_leaves_the_module_as_it_was():
    with jax.set_mesh(mesh_of()):
        model = Module(nnx.Rngs(0))
        optimizer, before, batch = (
            nnx.Optimizer(model, optax.chain(scape()), wrt=nnx.Param),
            numbers(model),
            batch_of(0),
        )
        batch["x"][5, 0] = np.nan
        assert np.isnan(module_step(model, optimizer, batch))
    assert_bit_equal(numbers(model), before)


@jax.custom_vjp
def doubled_gradient(x):
    return x


doubled_gradient.defvjp(lambda x: (x, None), lambda _, g: (2 * g,))


@pytest.mark.parametrize(
    "case",
    marked_long(
        ["auto spec", "auto sharding", "explicit spec", "explicit sharding"],
        "auto sharding",
        "explicit sharding",
    ),
)
def test_a_model_whose_annotations_name_the_workers_axis_matches_jax(case):
    """With an embedding, layers in a scan under remat, a rule of its own for a gradient, and a shard_map."""
    kind, form = case.split()
    mesh = mesh_of(kind, data=2, model=2)
    spec = P("data", None, "model")
    where = spec if form == "spec" else NamedSharding(mesh, spec)
    constrain = jax.reshard if kind == "explicit" else jax.lax.with_sharding_constraint
    typed = {"out_sharding": where} if kind == "explicit" else {}

    @jax.checkpoint
    def layer(x, w):
        x = constrain(jax.nn.relu(jnp.einsum("bld,de->ble", doubled_gradient(x), w, **typed)), where)
        return (
            jax.shard_map(jnp.sin, in_specs=spec, out_specs=spec, check_vma=False)(x) if form == "spec" else x
        ), None

    def loss_fn(params, tokens):
        x = constrain(params["embed"].at[tokens].get(**typed), where)
        return jnp.mean(jax.lax.scan(layer, x, params["layers"])[0] ** 2)

    draw = np.random.default_rng(0)
    params = {
        "embed": draw.standard_normal((50, 64), np.float32),
        "layers": draw.standard_normal((2, 64, 64), np.float32) / 8,
    }
    with jax.set_mesh(mesh):
        params = jax.device_put(params, {"embed": P(None, "model"), "layers": P(None, None, "model")})
        tokens = jax.device_put(draw.integers(50, size=(6 if form == "spec" else 8, 5)), P("data"))
        assert assert_as_jax(loss_fn, params, tokens)["data"] <= 8, "the loss alone"


def test_a_named_sharding_that_jax_would_refuse_only_when_it_compiles():
    def loss_fn(w, x):
        return jnp.mean(jax.lax.with_sharding_constraint(x @ w, NamedSharding(mesh, P("data"))))

    with jax.set_mesh(mesh := mesh_of(data=4, fsdp=1)):
        assert_as_jax(loss_fn, tree()["in"], batch_of(0)["x"])


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_our_own_decoder_matches_jax(kind):
    config = dataclasses.replace(models.preset("tiny"), vocab_size=64)
    params, loss_fn = models.init_params(config), models.loss_fn(config)
    batch = {"tokens": np.random.default_rng(0).integers(64, size=(8, 9), dtype=np.int32)}
    wanted, dense = jax.jit(jax.value_and_grad(loss_fn))(params, batch)
    with jax.set_mesh(mesh_of(kind)):
        loss, grads = jax.jit(ours(loss_fn))(params, batch)
    assert_close((loss, mean_over_workers(grads)), (wanted, jax.tree.leaves(dense)), "model")


def test_arguments_that_are_no_batch_are_distinguished_by_the_advice():
    def loss_fn(params, shift, batch):
        return tree_loss(params, {"x": batch["x"] + shift[None], "y": batch["y"]})

    with jax.set_mesh(mesh_of()):
        args = tree(), jnp.arange(64.0) / 64, batch_of(0)
        with pytest.raises(
            ValueError,
            match=r"64 in argument '1' and 16 in argument '2/x'.* batch_argnums=1 or batch_argnums=2;",
        ):
            ours(loss_fn)(*args)
        assert_as_jax(loss_fn, *args, batch_argnums=2)
        with pytest.raises(ValueError, match=r"as in batch_argnums=\(2, 3\);"):
            ours(loss_fn)(tree(), [jnp.ones(3), jnp.ones(5)], *batch_of(0).values())


BAD_CALLS = {
    "no array argument beside": lambda: ours(lambda p: tree_loss(p, batch_of(0)))(tree()),
    "divisible by workers": lambda: ours(tree_loss)(tree(), batch_of(0, rows=6)),
    r"the mesh has \('data',\)": lambda: ours(tree_loss, axis_name="batch")(tree(), batch_of(0)),
    "has_aux=True": lambda: ours(lambda p, b: (tree_loss(p, b), 1))(tree(), batch_of(0)),
    r"must return \(loss, aux\)": lambda: ours(tree_loss, has_aux=True)(tree(), batch_of(0)),
    "into one argument": lambda: ours(tree_loss, (0, 1)),
    "closes over a part of the batch": lambda: ours(lambda p, x: tree_loss(p, batch_of(0) | {"x": x}))(
        tree(), batch_of(0)["x"]
    ),
    "no such key": lambda: ours(lambda p, b: {}["no such key"])(tree(), batch_of(0)),
}


@pytest.mark.parametrize("words", BAD_CALLS)
def test_bad_calls_are_refused(words):
    with jax.set_mesh(mesh_of()), pytest.raises((ValueError, TypeError, KeyError), match=words):
        BAD_CALLS[words]()


def test_equinox_module_matches_equinox():
    layers = eqx.nn.MLP(64, 64, 64, 1, key=jax.random.key(0)), eqx.nn.Dropout(0.0)
    model, tx = eqx.nn.Sequential(layers), scape_jax.all_reduce_gradients("data", None)

    def loss_fn(model, x):
        return jnp.mean((jax.vmap(model)(x) - x) ** 2)

    @eqx.filter_jit
    def step(model, state, x):
        loss, grads = ours(loss_fn)(model, x)
        return loss, tx.update(grads, state, model)[0]

    wanted = eqx.filter_value_and_grad(loss_fn)(model, batch_of(0)["x"])
    with jax.set_mesh(mesh_of()):
        found = step(model, tx.init(eqx.filter(model, eqx.is_inexact_array)), batch_of(0)["x"])
    assert jax.tree.structure(found) == jax.tree.structure(wanted)
    assert_close(found, wanted, "model")
    with pytest.raises(TypeError, match=r"eqx\.partition"):
        scape_jax.make_train_step(loss_fn, tx, mesh_of()).init(model)
