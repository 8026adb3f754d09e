"""Whitening on several workers: in every kind of step each uses its own gradients, and not a byte more travels."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from tests.helpers import assert_bit_equal, assert_close, long, marked_long
from tests.reference import whiten as reference_whiten
from tests.scape_jax.own_steps import (
    KINDS,
    Module,
    batch_of,
    by_make_train_step,
    mesh_of,
    module_loss,
    module_step,
    numbers,
    scape,
    trained,
    tree,
    tree_loss,
    tree_step,
)

STEPS, RATE = 3, 0.1
SPECS = {"in": P(None, "model"), "bias": P(), "out": P("model", None)}
COMPRESSORS = {"scape": scape, "onebit": functools.partial(scape_jax.onebit, 3e-3, axis_name="data")}


def linear():
    """The mean of the whitened gradients as the step, so that rounding stays small and a reference is short."""
    return optax.chain(scape_jax.whiten(), scape_jax.all_reduce_gradients("data", None), optax.scale(-RATE))


worker_gradients = jax.jit(jax.vmap(jax.grad(tree_loss), (None, 0)))


@functools.cache
def by_the_reference(workers, parts=1):
    """How far the parameters move, if each worker whitens `parts` parts of the hidden units apart."""
    params, whitenings = jax.device_get(tree()), {}
    for i in range(STEPS):
        rows = jax.tree.map(lambda x: x.reshape(workers, -1, 64), batch_of(i, 64))
        grads = jax.device_get(worker_gradients(params, rows))
        for name, axis in (("in", 1), ("out", 0)):
            own = []
            for n, g in enumerate(grads[name]):
                pieces = np.split(g, parts, axis)
                each = whitenings.setdefault((name, n), [reference_whiten.Whitening(x.shape) for x in pieces])
                own.append(np.concatenate([w.step(x) for w, x in zip(each, pieces, strict=True)], axis))
            grads[name] = np.float32(own)
        params = jax.tree.map(lambda x, g: x - RATE * g.mean(0), params, grads)
    return jax.tree.map(np.subtract, params, jax.device_get(tree()))


def assert_as_the_reference(step, params, state, workers, parts=1):
    for i in range(STEPS):
        params, state, _ = jax.block_until_ready(step(params, state, batch_of(i, 64)))
    for name, wanted in by_the_reference(workers, parts).items():
        moved = np.asarray(params[name]) - np.asarray(tree()[name])
        assert np.linalg.norm(moved - wanted) < 0.05 * np.linalg.norm(wanted), name


@pytest.mark.sampled
@pytest.mark.parametrize("where", ["devices", "shared", "sharded"])
def test_make_train_step_matches_reference(where):
    mesh = mesh_of(data=2, model=2) if where == "sharded" else mesh_of(data=2)
    workers = scape_jax.shared_mesh({"data": 2}, jax.devices()[:1]) if where == "shared" else mesh
    step = scape_jax.make_train_step(
        tree_loss, linear(), workers, param_specs=SPECS if where == "sharded" else None
    )
    assert_as_the_reference(step, step.place(tree()), step.init(tree()), 2, 1 + (where == "sharded"))


@pytest.mark.parametrize("where", marked_long(("devices", "shared"), "shared"))
def test_wide_matrix_matches_reference(where):
    grads = np.random.default_rng(0).standard_normal((2, 160, 192), np.float32)
    workers = mesh_of(data=2) if where == "devices" else scape_jax.shared_mesh({"data": 2}, jax.devices()[:1])
    step = scape_jax.make_train_step(lambda params, x: jnp.sum(params["w"] * x.mean(0)), linear(), workers)
    start = {"w": np.zeros((160, 192), np.float32)}
    params, _, _ = step(step.place(start), step.init(start), grads)
    wanted = -RATE * np.mean([reference_whiten.Whitening(g.shape).step(g) for g in grads], 0)
    assert np.linalg.norm(params["w"] - wanted) < 0.02 * np.linalg.norm(wanted)


@pytest.mark.parametrize("parts", [1, pytest.param(2, marks=long)])
def test_user_step_matches_reference(parts):
    with jax.set_mesh(mesh_of("explicit", data=2, model=parts)):
        tx, params = linear(), jax.device_put(tree(), SPECS)
        # A product over a sharded axis must say where its result lies, or else have the whole weights.
        loss_fn = lambda params, batch: tree_loss(jax.reshard(params, P()), batch)  # noqa: E731
        assert_as_the_reference(tree_step(tx, loss_fn), params, tx.init(params), 2, parts)


@pytest.mark.parametrize(
    ("name", "kind"), [("onebit", "auto"), pytest.param("scape", "explicit", marks=long)]
)
def test_no_byte_more_and_a_skipped_step_leaves_no_trace_of_the_bad_gradient(name, kind):
    wire = COMPRESSORS[name]().wire(tree(), num_workers=4, step=None)
    with jax.set_mesh(mesh_of(kind)):
        tx = optax.chain(scape_jax.whiten(), COMPRESSORS[name]())
        step, params = tree_step(tx), jax.device_put(tree(), P(None, None))
        params, state, _ = trained(step, params, tx.init(params), 2)
        before, bad = jax.device_get((params, state[0])), batch_of(2)
        bad["x"][-1, 0] = np.nan  # on the last worker alone
        params, state, _ = step(params, state, bad)
        assert step._cache_size() == 1, "the state must come back as init made it"
        sent = scape_jax.traffic(step.lower(params, state, bad).compile())
    assert wire.total_bytes <= sent["data"] <= wire.total_bytes + 8
    assert_bit_equal(params, before[0])
    assert_bit_equal(*(np.asarray(x.factor["in"])[-1] for x in (state[0], before[1])))
    assert all(np.isfinite(np.float32(x)).all() for x in jax.tree.leaves(state[0]))
    assert len({np.asarray(x).tobytes() for x in before[1].factor["in"]}) == 4


@pytest.mark.parametrize("name", marked_long(COMPRESSORS, "onebit"))
def test_make_train_step_takes_the_chain_as_one_optimizer(name):
    tx = optax.chain(scape_jax.whiten(), COMPRESSORS[name]())
    step = scape_jax.make_train_step(tree_loss, tx, mesh_of())
    params, state, _ = trained(step, step.place(tree()), step.init(tree()), 1)
    assert step.wire_bytes() == COMPRESSORS[name]().wire(tree(), num_workers=4, step=None)
    assert not step._layout.has_other_transformations, "else a tree of updates is made"
    before, bad = jax.device_get((params, state[0])), batch_of(2)
    bad["x"][0, 0] = np.inf
    params, state, metrics = step(params, state, bad)
    assert metrics["skipped"] == 1 and state[0].count == 1
    assert_bit_equal((params, state[0]), before)


@long
def test_nnx_step_matches_make_train_step():
    make = lambda: optax.chain(scape_jax.whiten(), scape())  # noqa: E731
    _, losses, _ = by_make_train_step(module_loss, make(), Module(nnx.Rngs(0)), 6)
    with jax.set_mesh(mesh_of("explicit")):
        model = Module(nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, make(), wrt=nnx.Param)
        found = [jax.block_until_ready(module_step(model, optimizer, batch_of(i))) for i in range(6)]
    assert_close(found, losses, "bf16")


@long
@pytest.mark.parametrize("kind", KINDS)
def test_sharded_nnx_model_trains(kind):
    with jax.set_mesh(mesh_of(kind, data=2, model=2)):
        model = Module(nnx.Rngs(0), sharded=True)
        if kind == "explicit":  # whose product over a sharded axis must say where its result lies
            model.out.dot_general = lambda *args, **_: jax.lax.dot_general(*args, out_sharding=P())
        optimizer = nnx.Optimizer(model, optax.chain(scape_jax.whiten(), scape()), wrt=nnx.Param)
        losses = [float(module_step(model, optimizer, batch_of(0))) for _ in range(8)]
        sent = scape_jax.traffic(module_step.lower(model, optimizer, batch_of(0)).compile())
    assert losses[-1] < 0.9 * losses[0] and sent["data"] < 0.25 * 4 * sum(x.size for x in numbers(model))


@long
def test_a_checkpoint_continues_with_the_same_or_other_workers(tmp_path):
    tx = optax.chain(scape_jax.whiten(), scape())
    step = scape_jax.make_train_step(tree_loss, tx, mesh_of())
    params, state, _ = trained(step, step.place(tree()), step.init(tree()), 3)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "state", state)
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "state", step.abstract_state(params))
    assert_bit_equal(restored, state)
    params, before = jax.device_get((params, state))
    for workers in (2, 8):
        resized = jax.device_get(scape_jax.resize_workers(restored, workers))
        assert_bit_equal(
            resized[0][1:], jax.tree.map(lambda x, n=workers: x[np.arange(n) % 4], before[0][1:])
        )
        other = scape_jax.make_train_step(tree_loss, tx, mesh_of(data=workers))
        like = other.abstract_state(params)
        _, state, metrics = other(
            params, jax.tree.map(lambda x, y: jax.device_put(x, y.sharding), resized, like), batch_of(3)
        )
        assert state[0].count == 4 and metrics["skipped"] == 0


@long
def test_whitening_trains_inside_rounds():
    tx = optax.chain(scape_jax.whiten(), scape_jax.adamw(3e-3))
    outer = gasloc_jax.gasloc(axis_name="worker")
    round_ = gasloc_jax.make_round(gasloc_jax.make_local_step(tree_loss, tx), outer, mesh_of(worker=2))
    state, batches = round_.init(tree()), jax.tree.map(lambda x: x.reshape(2, 4, 8, 64), batch_of(0, 64))
    losses = []
    for _ in range(3):
        state, metrics = round_(state, batches, 4)
        losses.append(float(jnp.mean(metrics["loss"])))
    assert losses[-1] < 0.8 * losses[0]
    np.testing.assert_array_equal(optax.tree.get(state.inner, "WhitenState").count, [12, 12])


def test_unsupported_use_is_refused_with_advice():
    own = lambda params: scape_jax.value_and_grad(tree_loss, axis_name="data")(params, batch_of(0))[1]  # noqa: E731

    def trace(tx, gradients):
        jax.eval_shape(lambda params: tx.update(gradients(params), tx.init(params), params), tree())

    with jax.set_mesh(mesh_of()):
        with pytest.raises(ValueError, match=r"state of one\. Build it with axis_name='data'"):
            trace(scape_jax.whiten(), own)
        trace(scape_jax.whiten(axis_name="data"), own)
        with pytest.raises(ValueError, match=r"already summed over them\. .*scape_jax\.value_and_grad"):
            trace(optax.chain(scape_jax.whiten(), scape()), lambda params: params)
        with pytest.raises(ValueError, match="clip_by_global_norm"):
            trace(optax.chain(optax.clip_by_global_norm(1.0), scape_jax.whiten(), scape()), own)
        mask = {"in": True, "bias": False, "out": False}
        trace(optax.chain(optax.masked(scape_jax.whiten(), mask), scape()), own)


def test_a_pmean_that_was_kept_is_still_noticed():
    tx = optax.chain(scape_jax.whiten(), scape())

    def step(params, batch):
        grads = jax.lax.pmean(jax.grad(tree_loss)(params, batch), "data")
        return tx.update(grads, tx.init(params), params)[0]

    with pytest.warns(UserWarning, match="Leave out their pmean"):
        on_each = jax.shard_map(
            step, mesh=mesh_of(), in_specs=(P(), P("data")), out_specs=P(), check_vma=False
        )
        jax.eval_shape(on_each, tree(), batch_of(0))
