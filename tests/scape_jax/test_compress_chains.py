"""`compress` in front of the chains that people have, and in every kind of step."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from tests.helpers import assert_bit_equal, long
from tests.scape_jax import own_steps
from tests.scape_jax.own_steps import batch_of, mesh_of, traced, trained, tree, tree_loss, tree_step

STEPS = 30
ADAMW = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-3))
CHAINS = {
    "guarded": lambda: optax.apply_if_finite(optax.MultiSteps(ADAMW, 2).gradient_transformation(), 3),
    "adafactor": lambda: optax.adafactor(0.02, min_dim_size_to_factor=32),
    "muon": lambda: optax.contrib.muon(0.01),
    "schedule-free": lambda: optax.contrib.schedule_free_adamw(3e-3),
    "injected": lambda: optax.inject_hyperparams(optax.adamw)(3e-3),
}


def compressed(tx=ADAMW):
    return optax.chain(scape_jax.compress(axis_name="data"), tx)


def dense_losses(tx, params=None):
    @jax.jit
    def step(params, state, batch):
        loss, grads = jax.value_and_grad(tree_loss)(params, batch)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, loss

    params = params or tree()
    return trained(step, params, tx.init(params), STEPS)[2]


@functools.cache
def dense_adamw_losses():
    return dense_losses(ADAMW)


def assert_learns_alike(losses, dense):
    """Batches of 16 rows are the hard case: the gradient has little noise that the rounding could hide in."""
    gain, wanted = (np.mean(np.float32(x[:2])) - np.mean(np.float32(x[-4:])) for x in (losses, dense))
    assert wanted > 0.1 and gain == pytest.approx(wanted, rel=0.06)


@long
@pytest.mark.parametrize("name", CHAINS)
def test_a_chain_learns_as_before_in_a_user_step(name):
    tx = compressed(CHAINS[name]())
    with jax.set_mesh(mesh_of()):
        _, _, losses = trained(tree_step(tx), tree(), tx.init(tree()), STEPS)
    assert_learns_alike(losses, dense_losses(CHAINS[name]()))


@long
@pytest.mark.parametrize("name", ["guarded", "muon", "injected"])
def test_make_train_step_accepts_compress(name):
    step = scape_jax.make_train_step(tree_loss, compressed(CHAINS[name]()), mesh_of())
    step.abstract_state(tree())
    assert step.wire_bytes() == scape_jax.compress().wire(tree(), num_workers=4)


@long
@pytest.mark.parametrize("kind", ["auto", "explicit"])
def test_user_step_with_fsdp_sends_a_tenth_of_the_bytes(kind):
    with jax.set_mesh(mesh_of(kind, data=2, fsdp=2)):
        specs = {"in": P(None, "fsdp"), "bias": P(), "out": P()} if kind == "auto" else P()
        params, step = jax.device_put(tree(), specs), tree_step(compressed())
        state = compressed().init(params)
        sent = scape_jax.traffic(step.lower(params, state, batch_of(0)).compile())["data"]
        params, state, losses = trained(step, params, state, STEPS)
    assert_learns_alike(losses, dense_adamw_losses())
    assert sent < 2 * 4 * sum(x.size for x in jax.tree.leaves(params)) / 10  # of both devices of a worker
    # What lies whole on the devices of a worker travels beside other parts on each, and must not notice.
    assert len({np.asarray(x.data).tobytes() for x in params["out"].addressable_shards}) == 1


@long
@pytest.mark.parametrize("where", ["devices", "shared", "fsdp", "two axes"])
def test_make_train_step_learns_like_dense(where):
    axis = ("a", "b") if where == "two axes" else "data"
    mesh, options = {
        "devices": (mesh_of(), {}),
        "shared": (scape_jax.shared_mesh({"data": 4}, jax.devices()[:2]), {}),
        "fsdp": (mesh_of(data=2, fsdp=2), {"param_specs": {"in": P("fsdp"), "bias": P(), "out": P("fsdp")}}),
        "two axes": (mesh_of(a=2, b=2), {"axis_name": axis}),
    }[where]
    tx = optax.chain(scape_jax.compress(axis), ADAMW)
    _, losses, step = own_steps.by_make_train_step(tree_loss, tx, tree(), STEPS, mesh, **options)
    assert_learns_alike(losses, dense_adamw_losses())
    if where == "devices":
        program = step.lower(tree(), step.init(tree()), batch_of(0)).compile()
        assert scape_jax.traffic(program)["data"] == step.wire_bytes().total_bytes
        assert " all-reduce(" not in program.as_text()


@long
def test_workers_skip_together_and_resume_with_fewer():
    """The optimizer behind must get the mean loss: by its own, one worker would skip a spike alone."""
    tx = compressed(scape_jax.adamw(3e-3, skip_spike=1.0))
    step = scape_jax.make_train_step(tree_loss, tx, mesh_of())
    params, state, _ = trained(step, tree(), step.init(tree()), 3)
    for skipped, change in enumerate((np.nan, 10.0), 1):
        before, bad = jax.device_get(params), batch_of(0)
        bad["y"][-1] += change
        params, state, metrics = step(params, state, bad)
        assert metrics["skipped"] == skipped
        assert all((x.data == before["in"]).all() for x in params["in"].addressable_shards)
    params, state = jax.device_get((params, scape_jax.resize_workers(state, 2)))
    step = scape_jax.make_train_step(tree_loss, tx, mesh_of(data=2))
    _, state, metrics = trained(step, params, state, 20)
    assert state[0].count == 25 and metrics[-1]["loss"] < metrics[3]["loss"]  # the first batches are not new


@long
def test_compress_trains_in_islands():
    islands = gasloc_jax.shared_mesh({"worker": 2, "data": 2}, jax.devices()[:1])
    outer = gasloc_jax.gasloc(optax.sgd(1.0), axis_name="worker")
    run_round = gasloc_jax.make_round(gasloc_jax.make_local_step(tree_loss, compressed()), outer, islands)
    state, losses = run_round.init(tree()), []
    for i in range(4):
        batch = jax.tree.map(lambda x: x.reshape(2, 10, 16, 64), batch_of(i, 320))
        state, metrics = run_round(state, batch, 10)
        losses.append(metrics["loss"].mean())
    assert losses[-1] < 0.4 * losses[0]


@long
def test_compress_trains_a_sharded_nnx_module():
    with jax.set_mesh(mesh_of(data=2, model=2)):
        model = own_steps.Module(nnx.Rngs(0), sharded=True)
        optimizer = nnx.Optimizer(model, compressed(), wrt=nnx.Param)
        losses = [float(own_steps.module_step(model, optimizer, batch_of(i, 64))) for i in range(STEPS)]
    assert losses[-1] < 0.4 * losses[0]


@long
def test_lora_learns_as_before():
    """One factor starts at 0, so the other has no gradient in the first step."""
    rng = np.random.default_rng(0)
    change = np.float32(rng.normal(size=(64, 4)) @ rng.normal(size=(4, 64)) / 16)
    batches = np.float32(rng.normal(size=(2 * STEPS, 64, 64)))

    def losses_of(tx, mesh):
        model = nnx.LoRALinear(64, 64, lora_rank=16, rngs=nnx.Rngs(0))
        wanted = np.asarray(model.kernel[...]) + change
        step = scape_jax.make_train_step(
            lambda model, x: jnp.mean((model(x) - x @ wanted) ** 2), tx, mesh, wrt=nnx.LoRAParam
        )
        model, state, losses = step.place(model), step.init(model), []
        for batch in batches:
            model, state, measured = step(model, state, batch)
            losses.append(float(measured["loss"]))
        return losses

    assert_learns_alike(losses_of(compressed(), mesh_of()), losses_of(compressed(), mesh_of(data=1)))


@long
def test_bfloat16_parameters_get_a_float32_residual():
    narrow, tx = optax.tree.cast(tree(), jnp.bfloat16), optax.sgd(0.3, momentum=0.9)
    dense = dense_losses(tx, narrow)
    with jax.set_mesh(mesh_of()):
        params, state, losses = trained(tree_step(compressed(tx)), narrow, compressed(tx).init(narrow), STEPS)
    assert_learns_alike(losses, dense)
    assert params["in"].dtype == jnp.bfloat16 and state[0].residual["in"].dtype == jnp.float32


@long
def test_pmap_matches_a_jitted_user_step():
    tx, devices = compressed(optax.sgd(0.3)), jax.devices()[:4]

    @functools.partial(jax.pmap, axis_name="data", devices=devices)
    def step(params, state, batch):
        updates, state = tx.update(jax.grad(tree_loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    params = jax.tree.map(lambda x: np.stack([x] * 4), tree())
    state = jax.pmap(tx.init, axis_name="data", devices=devices)(params)
    params, _ = jax.device_get(step(params, state, jax.tree.map(lambda x: x.reshape(4, 4, 64), batch_of(0))))
    assert_bit_equal(params["in"][0], params["in"][3])
    with jax.set_mesh(mesh_of()):
        wanted, *_ = trained(tree_step(tx), tree(), tx.init(tree()), 1)
    assert np.linalg.norm(params["in"][0] - wanted["in"]) < 0.05 * np.linalg.norm(wanted["in"] - tree()["in"])


def test_second_exchange_after_compress_is_reported():
    with pytest.warns(UserWarning, match="a second time.*without axis_name"):
        traced(compressed(scape_jax.adamw(1e-3, axis_name="data")))


@pytest.mark.parametrize(
    "tx",
    [optax.chain(optax.clip_by_global_norm(1.0), compressed()), optax.MultiSteps(compressed(), 2)],
    ids=["clipping", "MultiSteps"],
)
def test_transformation_that_must_follow_compress_is_refused_before_it(tx):
    with pytest.raises(ValueError, match=r"With scape_jax\.compress, put it after that"):
        traced(tx)
