"""A `shard_map` in the model works unchanged, under `value_and_grad`, in a ready-made step and under `with_gossip`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.experimental import pallas as pl
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from tests.helpers import assert_close, long, pairs
from tests.scape_jax.own_steps import mesh_of
from tests.scape_jax.test_value_and_grad import assert_as_jax, ours

draw = np.random.default_rng(0).standard_normal
W, X = draw((2, 8, 8), np.float32) / 3, draw((8, 2, 8), np.float32)  # X has rows, heads and features
BOTH = P(("data", "model"))


def silu_kernel(x):
    def body(x, out):
        out[...] = jax.nn.silu(x[...])

    block = pl.BlockSpec((1, *x.shape[1:]), lambda row: (row, 0, 0))
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return pl.pallas_call(body, like, grid=(len(x),), in_specs=[block], out_specs=block, interpret=True)(x)


fused = jax.custom_vjp(silu_kernel)
fused.defvjp(lambda x: (fused(x), x), lambda x, g: jax.vjp(jax.nn.silu, x)[1](g))


def by_head(x, w):
    return jnp.einsum("bhd,hde->bhe", x, w)


def masked_heads(x, w):
    """JAX computes the mask in a map of its own, outside of the loop."""
    return jnp.where(jnp.arange(8)[None, None] < 5, jax.nn.softmax(by_head(x, w)), 0)


def padded(x, w):
    """Pads to a whole tile if it must, so that it keeps other residuals for other numbers of rows."""
    tiled = jnp.sin(jnp.pad(by_head(x, w), ((0, -len(x) % 4), (0, 0), (0, 0))))
    return tiled if len(x) % 4 == 0 else jnp.tanh(tiled[: len(x)])


def experts(x, w):
    arrived = lax.all_to_all(x, "model", 1, 0, tiled=True)
    return lax.all_to_all(jnp.tanh(by_head(arrived, w)), "model", 0, 1, tiled=True)


# A body, and the specs of its rows and of its result. The weights are sharded by head.
BODIES = {
    "heads": (
        masked_heads,
        P("data", "model"),
        P("data", "model"),
    ),
    "kernel": (lambda x, w: fused(by_head(x, w)), P("data", "model"), P("data", "model")),
    "tensor": (lambda x, w: lax.psum(by_head(x, w), "model"), P("data", "model"), P("data")),
    "padded": (padded, P("data", "model"), P("data", "model")),
    "experts": (experts, BOTH, BOTH),
    "a sum": (
        lambda x, w: lax.psum(jnp.sum(by_head(x, w) ** 2), ("data", "model")) / 99,
        P("data", "model"),
        P(),
    ),
    "each device's mean": (lambda x, w: jnp.mean(by_head(x, w))[None], P("data", "model"), BOTH),
    "no workers' axis": (
        masked_heads,
        P(None, "model"),
        P(None, "model"),
    ),
}


def make_loss(name, mesh, check_vma):
    body, rows, result = BODIES[name]
    # Pallas' interpreter does not work under check_vma.
    options = {"mesh": mesh, "check_vma": check_vma and name != "kernel"}
    mapped = jax.shard_map(body, in_specs=(rows, P("model")), out_specs=result, **options)

    def loss_fn(w, x):
        x = jax.reshard(x, rows) if jax.sharding.get_abstract_mesh().explicit_axes else x
        layer = jax.checkpoint(lambda total, scale: (total + jnp.mean(mapped(x * scale, w)) ** 2, None))
        return lax.scan(layer, 0.0, jnp.array([1.0, 2.0]))[0]

    return loss_fn


def cases(*axes):
    chosen = pairs(*axes)
    return [*chosen[:2], *(pytest.param(*case, marks=long) for case in chosen[2:])]


@pytest.mark.parametrize(
    ("name", "kind", "has_mesh", "check_vma"),
    cases(list(BODIES), ["auto", "explicit"], [True, False], [True, False]),
)
def test_value_and_grad_equals_jax_and_sends_no_gradient(name, kind, has_mesh, check_vma):
    with jax.set_mesh(mesh := mesh_of(kind, data=2, model=2)):
        args = jax.device_put((W, X), (P("model"), P("data")))
        sent = assert_as_jax(make_loss(name, mesh if has_mesh else None, check_vma), *args)
    assert sent["data"] <= 64


@pytest.mark.parametrize(
    "name", ["kernel", pytest.param("experts", marks=long), pytest.param("a sum", marks=long)]
)
def test_micro_batches_give_a_shard_map_their_rows(name):
    body, rows, result = BODIES[name]
    with jax.set_mesh(mesh := mesh_of(data=2, model=2)):
        mapped = jax.shard_map(
            body, mesh=mesh, in_specs=(rows, P("model")), out_specs=result, check_vma=False
        )
        assert_as_jax(lambda w, x: jnp.mean(mapped(x, w)), W, X, accumulate=2)


@pytest.mark.parametrize("has_mesh", [True, pytest.param(False, marks=long)])
def test_a_ready_made_step_equals_jax(has_mesh):
    mesh = mesh_of(data=2, model=2)
    loss_fn = make_loss("experts", mesh if has_mesh else None, True)
    with jax.set_mesh(mesh):
        wanted = jax.jit(jax.grad(loss_fn))(W, X)
    tx = optax.chain(scape_jax.all_reduce_gradients("data", None), optax.sgd(1.0))
    step = scape_jax.make_train_step(loss_fn, tx, mesh, param_specs=P("model"))
    assert_close(W - np.asarray(step(W, step.init(W), X)[0]), wanted, "model")


@pytest.mark.parametrize(
    ("name", "kind", "has_mesh", "check_vma"),
    cases(["experts", "kernel", "tensor"], ["auto", "explicit"], [True, False], [True, False]),
)
def test_each_worker_of_with_gossip_takes_the_step_on_its_rows(name, kind, has_mesh, check_vma):
    def make_step(mesh):
        return jax.jit(
            lambda w, x: w - jax.grad(make_loss(name, mesh if has_mesh else None, check_vma))(w, x)
        )

    with jax.set_mesh(alone := mesh_of(kind, data=1, model=2)):
        wanted = np.stack(
            [make_step(alone)(*jax.device_put((W, x), (P("model"), P("data")))) for x in np.split(X, 2)]
        )
    with jax.set_mesh(mesh := mesh_of(kind, data=2, model=2)):
        step = gasloc_jax.with_gossip(make_step(mesh), gasloc_jax.local_sgd("data"), local_steps=2)
        w, x = jax.device_put((W, X), (P("model"), P("data")))
        assert_close(jax.tree.leaves(step(step.init(w), x))[0], wanted, "model")


REFUSED = {
    "all_gather over 'data'": (lambda x: lax.all_gather(x, "data", tiled=True).sum(0, keepdims=True) * x, 1),
    "micro-batches cannot share": (lambda x: x - lax.pmean(x.mean(), "data"), 2),
}


@pytest.mark.parametrize("words", REFUSED)
def test_a_body_that_needs_other_rows_is_refused(words):
    body, accumulate = REFUSED[words]
    mapped = jax.shard_map(body, in_specs=P("data"), out_specs=P("data"))
    with jax.set_mesh(mesh_of(data=2)), pytest.raises(ValueError, match=words):
        jax.eval_shape(ours(lambda w, x: jnp.mean(mapped(by_head(x, w)) ** 2), accumulate=accumulate), W, X)


def test_weights_may_be_tagged_as_reduced_over_the_workers():
    def loss_fn(w, x):
        return jnp.mean(jnp.tanh(by_head(x, jax.reshard(w, P(None, None, None, reduced={"data"})))))

    with jax.set_mesh(mesh_of("explicit", data=2)):
        assert assert_as_jax(loss_fn, *jax.device_put((W, X), (P(), P("data"))))["data"] <= 8


def test_each_devices_value_that_is_declared_replicated_counts_as_their_mean():
    """MaxText returns its balancing loss in this way."""
    loss_fn = jax.shard_map(
        lambda w, x: by_head(x, w).mean() ** 2, in_specs=(P(), P("data")), out_specs=P(), check_vma=False
    )
    with jax.set_mesh(mesh_of(data=2)):
        loss, grads = jax.jit(ours(loss_fn))(W, X)
        wanted = (
            np.mean([by_head(x, W).mean() ** 2 for x in np.split(X, 2)]),
            jax.jit(jax.grad(loss_fn))(W, X),
        )
    assert_close((loss, grads.value.mean(0)), wanted, "model")
