"""Replicas inside a node: they get the results of a worker with one device, and send its bytes once."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import scape_jax
from scape_jax._optax.node_traffic import flat_mesh_factor, node_bytes
from tests.helpers import long, marked_long

METHODS = {
    "compress": lambda: optax.chain(scape_jax.compress("data"), optax.sgd(0.1)),
    "scape": lambda: scape_jax.scape(0.01, 0.1, density_warmup_steps=2, axis_name="data"),
    "sharded": lambda: scape_jax.scape(0.01, 0.1, density_warmup_steps=2, axis_name="data", sharded=True),
    "onebit": lambda: scape_jax.onebit(0.01, axis_name="data"),
    "bfloat16": lambda: scape_jax.adamw(0.01, axis_name="data", payload_dtype=jnp.bfloat16),
}


def make_params():
    return {"w": np.zeros((257, 129), np.float32), "bias": np.zeros(129, np.float32)}


def loss_fn(params, x):
    """Its gradients are small dyadic fractions, whose mean is exact in any order."""
    return jnp.mean(
        jnp.sum((x @ params["w"].astype(jnp.float32) + params["bias"][None]) * x[:, :129], axis=1)
    )


BATCHES = np.random.default_rng(0).integers(-2, 3, (3, 16, 257)).astype(np.float32)


def node_mesh(per_node, kind=AxisType.Auto):
    return Mesh(np.reshape(jax.devices()[: 2 * per_node], (2, -1)), ("data", "gpu"), (kind,) * 2)


def assert_same_run(found, expected):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-5), found[0], expected[0])
    assert expected[1] <= found[1] <= 1.03 * expected[1]


@long
@pytest.mark.parametrize("name", METHODS)
def test_replicas_in_make_train_step_act_as_one_worker(name):
    def train(mesh, **options):
        step, params = (
            scape_jax.make_train_step(loss_fn, METHODS[name](), mesh, accumulate=2, **options),
            make_params(),
        )
        state = step.init(params)
        for batch in BATCHES:
            params, state, _ = step(params, state, batch)
        sent = scape_jax.traffic(step.lower(params, state, batch), mesh)["data"]
        assert sent == pytest.approx(step.wire_bytes().total_bytes, rel=0.03)
        return jax.device_get((step.weights(params, state), state)), sent

    expected = train(node_mesh(1))
    assert_same_run(train(node_mesh(4), replica_axis="gpu"), expected)
    if name in ("scape", "bfloat16"):  # with param_specs, some other states have an axis for the devices
        assert_same_run(train(node_mesh(4), param_specs=P()), expected)


@pytest.mark.parametrize(
    "name", marked_long(["bfloat16", "compress", "scape", "onebit"], "compress", "scape", "onebit")
)
def test_an_explicit_axis_sends_no_copies_and_keeps_the_state(name):
    def train(mesh):
        tx = METHODS[name]()

        def step(params, state, batch):
            _, grads = scape_jax.value_and_grad(loss_fn, axis_name="data")(params, batch)
            updates, state = tx.update(grads, state, params)
            return optax.apply_updates(params, updates), state

        with jax.set_mesh(mesh):
            params, batches = (
                jax.device_put(make_params(), P()),
                jax.device_put([*BATCHES], P(mesh.axis_names)),
            )
            state = tx.init(params)
            compiled = jax.jit(step).lower(params, state, batches[0]).compile()
            for batch in batches:
                params, state = jax.block_until_ready(compiled(params, state, batch))
            return jax.device_get((params, state)), scape_jax.traffic(compiled)["data"]

    assert_same_run(train(node_mesh(4, AxisType.Explicit)), train(node_mesh(1, AxisType.Explicit)))


@pytest.mark.parametrize("injected", [False, pytest.param(True, marks=long)])
@pytest.mark.filterwarnings("ignore:with param_specs and optax.inject_hyperparams")
def test_a_part_with_only_replicated_leaves_is_sent_and_counted_once(injected):
    def make(rate):
        parts = {name: scape_jax.adams(rate, axis_name="data") for name in ("w", "v")}
        return optax.partition(parts, {"w": "w", "v": "v"})

    tx, mesh = (optax.inject_hyperparams(make) if injected else make)(0.1), node_mesh(4)
    params, specs = {x: np.ones((257, 16), np.float32) for x in "wv"}, {"w": P(None, "gpu"), "v": P()}
    step = scape_jax.make_train_step(
        lambda p, x: jnp.mean(x @ (p["w"] * p["v"])), tx, mesh, param_specs=specs
    )
    sent = scape_jax.traffic(step.lower(params, step.abstract_state(params), BATCHES[0]), mesh)["data"]
    counted = step.wire_bytes().total_bytes, 4 * step.collective_bytes()["all_reduce"]
    assert (sent, *counted) == pytest.approx([2 * params["w"].nbytes] * 3, rel=0.01)


def test_replicas_weigh_a_masked_mean_by_their_targets():
    def masked(params, batch):
        return jnp.sum(batch["mask"] * batch["x"] * params) / jnp.maximum(batch["mask"].sum(), 1)

    masked.batch_weight = lambda batch: batch["mask"].sum()
    batch = {"x": np.arange(12, dtype=np.float32), "mask": np.float32([1, 1, 1, 0, 0, 0, 1, 0, 0, 0, 0, 1])}
    tx = optax.chain(scape_jax.all_reduce_gradients("data", None), optax.sgd(1.0))
    step = scape_jax.make_train_step(masked, tx, node_mesh(3), replica_axis="gpu")
    params, _, metrics = step(jnp.ones(()), step.init(jnp.ones(())), batch)
    assert (params, metrics["loss"]) == pytest.approx((-3, 4))


@long
@pytest.mark.parametrize(("name", "is_wasteful"), [("compress", True), ("onebit", True), ("scape", True)])
def test_the_bytes_of_a_flat_mesh_are_those_of_its_program(name, is_wasteful):
    tx = scape_jax.compress("data") if name == "compress" else METHODS[name]()
    step = scape_jax.make_train_step(loss_fn, tx, Mesh(jax.devices()[:8], ("data",)))
    params = step.abstract_params(make_params())
    counted = scape_jax.traffic(step.lower(params, step.abstract_state(params), BATCHES[0]), node_mesh(4))
    assert node_bytes(step.wire_bytes(), 8, 2) == pytest.approx(counted["data"], rel=0.01)
    large = {"w": jax.ShapeDtypeStruct((4096, 1024), jnp.float32)}
    assert bool(flat_mesh_factor(tx, large, 8, 2)) == is_wasteful


@pytest.mark.parametrize("options", [{"replica_axis": "data"}, {"replica_axis": "gpu", "param_specs": P()}])
def test_a_wrong_replica_axis_is_refused(options):
    with pytest.raises(ValueError, match="replica_axis must name one of the mesh's axes inside a worker"):
        scape_jax.make_train_step(loss_fn, METHODS["scape"](), node_mesh(2), **options)
