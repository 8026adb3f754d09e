"""Parameters that the user has sharded inside the workers stay so in their own step; little crosses the workers' axis."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import scape_jax
from tests.helpers import assert_close, pairs
from tests.scape_jax.own_steps import (
    KINDS,
    Module,
    batch_of,
    by_make_train_step,
    mesh_of,
    module_loss,
    scape,
    trained,
    tree,
    tree_loss,
    tree_step,
)

LAYOUTS = {
    "tensor": {"in": P(None, "model"), "bias": P(None, "model"), "out": P("model", None)},
    "fsdp": {"in": P("model", None), "bias": P(), "out": P("model", None)},
    "whole": {"in": P(), "bias": P(), "out": P()},
}


def typed_loss(params, batch):
    hidden = jnp.tanh(jnp.dot(batch["x"], params["in"], out_sharding=P("data", "model")) + params["bias"])
    return jnp.mean((jnp.dot(hidden, params["out"], out_sharding=P("data")) - batch["y"]) ** 2)


def share_on_a_device(tree):
    leaves = jax.tree.leaves(tree)
    return sum(x.addressable_data(0).nbytes for x in leaves) / sum(x.nbytes for x in leaves)


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "layout", "name"), pairs(list(KINDS), list(LAYOUTS), ["scape", "onebit"]))
def test_parameters_keep_their_sharding(kind, layout, name):
    make = lambda: scape(weight_decay=0.1) if name == "scape" else scape_jax.onebit(1e-3, axis_name="data")  # noqa: E731
    specs = LAYOUTS[layout]
    # Along Auto axes the optimizer's parts follow from the shapes alone.
    parts = specs if kind == "explicit" else LAYOUTS["fsdp"]
    parts = None if parts is LAYOUTS["whole"] else parts
    wanted, _, reference = by_make_train_step(
        tree_loss, make(), tree(), 4, mesh_of(data=2, model=2), param_specs=parts
    )
    with jax.set_mesh(mesh := mesh_of(kind, data=2, model=2)):
        tx, params = optax.chain(make()), jax.device_put(tree(), specs)
        # Sums in another order than the reference's would round differently, which can flip a sign of onebit.
        step = tree_step(tx, typed_loss if kind == "explicit" and parts else tree_loss)
        params, state, _ = trained(step, params, tx.init(params), 4)
        sent = scape_jax.traffic(step.lower(params, state, batch_of(0)).compile())
    assert_close(params, wanted, terms=4)
    assert all(x.sharding.is_equivalent_to(NamedSharding(mesh, specs[k]), 2) for k, x in params.items())
    assert share_on_a_device(state) < (0.55 if parts is None else 0.3)
    assert sent["data"] <= 1.1 * (reference.wire_bytes().total_bytes * (2 if parts is None else 1)), str(sent)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_fsdp_works_with_the_batch_over_both_axes(kind):
    """As the error for parameters over the workers' axis advises."""

    def loss_fn(params, batch):
        return tree_loss(jax.reshard(params, P()) if kind == "explicit" else params, batch)

    tx = optax.chain(scape())
    with (
        jax.set_mesh(mesh_of(kind)),
        pytest.raises(ValueError, match=r"'in' is sharded over .* \('data', 'fsdp'\)"),
    ):
        tx.init(jax.device_put(tree(), {"in": P("data"), "bias": P(), "out": P()}))
    mesh = mesh_of(data=2, model=2)
    wanted, _, reference = by_make_train_step(
        tree_loss, scape(), tree(), 4, mesh, param_specs=LAYOUTS["fsdp"]
    )
    with jax.set_mesh(mesh_of(kind, data=2, fsdp=2)):
        params, step = (
            jax.device_put(tree(), {"in": P("fsdp"), "bias": P(), "out": P("fsdp")}),
            tree_step(tx, loss_fn),
        )
        state = tx.init(params)
        for i in range(4):
            batch = jax.device_put(batch_of(i), P(("data", "fsdp")))
            params, state, _ = jax.block_until_ready(step(params, state, batch))
        sent = scape_jax.traffic(step.lower(params, state, batch).compile())
    assert_close(params, wanted, terms=4)
    assert share_on_a_device(params) < 0.51 and sent["data"] <= 1.1 * reference.wire_bytes().total_bytes


@pytest.mark.long
@pytest.mark.parametrize("make", [functools.partial(scape_jax.scape, density=1 / 16), scape_jax.onebit])
def test_single_worker_fsdp_runs_and_warns(make):
    """Explicit FSDP without an axis of workers runs, and says that it saves nothing.

    Each shard has its own windows. These are the unsharded leaf's if their length divides the shard.
    """

    def run(tx, params):
        state = tx.init(params)
        for _ in range(3):
            updates, state = jax.jit(tx.update)(params, state, params)
            params = optax.apply_updates(params, updates)
        return params

    wanted = run(make(1e-3), tree())
    with jax.set_mesh(mesh_of("explicit")), pytest.warns(UserWarning, match="already summed"):
        found = run(make(1e-3), jax.device_put(tree(), {"in": P("data"), "bias": P(), "out": P("data")}))
    assert_close(found, wanted, terms=3)
    assert share_on_a_device(found) < 0.26


class Annotated(nn.Module):
    @nn.compact
    def __call__(self, x):
        init = nn.with_partitioning(nn.initializers.lecun_normal(), (None, "model"))
        return nn.Dense(64, use_bias=False)(jnp.tanh(nn.Dense(256, use_bias=False, kernel_init=init)(x)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("library", "make"), [("linen", scape_jax.scape), ("nnx", scape_jax.scape), ("nnx", scape_jax.onebit)]
)
def test_state_is_sharded_by_flax_annotations(library, make):
    """As trainers pin it. With the names of the parameters, masks could not be sharded, and residuals would be gathered."""
    tx = optax.chain(make(1e-3, axis_name="data"))

    def linen_step(state, batch):
        loss_fn = lambda params, batch: jnp.mean((Annotated().apply(params, batch["x"]) - batch["y"]) ** 2)  # noqa: E731
        return state.apply_gradients(
            grads=scape_jax.value_and_grad(loss_fn, axis_name="data")(state.params, batch)[1]
        )

    def nnx_step(state, batch):
        model, optimizer = nnx.merge(graph, state)
        optimizer.update(model, scape_jax.value_and_grad(module_loss, axis_name="data")(model, batch)[1])
        return nnx.state((model, optimizer))

    def create():
        return TrainState.create(
            apply_fn=None, params=Annotated().init(jax.random.key(0), jnp.ones((2, 64))), tx=tx
        )

    with jax.set_mesh(mesh := mesh_of(data=2, model=2)):
        if library == "linen":
            shardings = nn.get_sharding(jax.eval_shape(create), mesh)
            state, step = jax.jit(create, out_shardings=shardings)(), linen_step
        else:
            model = Module(nnx.Rngs(0), sharded=True)
            graph, state = nnx.split((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
            shardings, step = nnx.get_named_sharding(state, mesh), nnx_step
        step = jax.jit(step, in_shardings=(shardings, P("data")), out_shardings=shardings)
        state = jax.device_put(state, shardings)
        for i in range(3):
            state = jax.block_until_ready(step(state, batch_of(i)))
        sent = scape_jax.traffic(step.lower(state, batch_of(0)).compile())
    assert sent["data"] < 0.2 * 4 * 2 * 64 * 256, str(sent)
    grown = scape_jax.resize_workers(
        jax.device_get(state.opt_state if library == "linen" else state[1]["opt_state"]), 2
    )
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(grown))


def test_make_train_step_says_that_it_gathers_what_was_sharded():
    mesh = mesh_of(data=2, model=2)
    params = jax.device_put(tree(), jax.tree.map(lambda spec: NamedSharding(mesh, spec), LAYOUTS["fsdp"]))
    with pytest.warns(UserWarning, match="'in' is sharded by .* param_specs="):
        scape_jax.make_train_step(tree_loss, scape(), mesh).init(params)
    scape_jax.make_train_step(tree_loss, scape(), mesh, param_specs=LAYOUTS["fsdp"]).init(params)
