"""Two changed lines in a user's own step give the parameters and the bytes of make_train_step."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import linen as nn
from flax import nnx, serialization
from flax.training import train_state
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from tests.helpers import assert_bit_equal, assert_close, marked_long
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

STEPS = 20


def assert_compressed(compiled, wire):
    """At the final density no collective has a quarter of the parameters, and all together send what `wire` says."""
    sent = scape_jax.traffic(compiled)
    assert wire.total_bytes <= sent["data"] <= 1.1 * wire.total_bytes, str(sent)
    assert all(c.sent_bytes.get("data", 0) < wire.dense_total_bytes / 4 for c in sent.collectives if c.steady)


@functools.cache
def tree_by_make_train_step():
    return by_make_train_step(tree_loss, scape(), tree(), STEPS)


@pytest.mark.parametrize("kind", marked_long(KINDS, "auto"))
def test_pytree_model_matches_make_train_step(kind):
    wanted, losses, reference = tree_by_make_train_step()
    with jax.set_mesh(mesh_of(kind)):
        tx = optax.chain(scape())
        step, params = tree_step(tx), jax.device_put(tree(), P(None, None))
        params, state, found = trained(step, params, tx.init(params), STEPS)
        assert step._cache_size() == 1, "the state must come back as init made it"
        assert_compressed(step.lower(params, state, batch_of(0)).compile(), reference.wire_bytes())
    assert_close((params, found), (wanted, losses), terms=STEPS)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_nnx_with_dropout_and_batch_statistics_matches_make_train_step(kind):
    wanted, losses, reference = by_make_train_step(module_loss, scape(), Module(nnx.Rngs(0)), STEPS)
    with jax.set_mesh(mesh_of(kind)):
        model = Module(nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, optax.chain(scape()), wrt=nnx.Param)
        found = [jax.block_until_ready(module_step(model, optimizer, batch_of(i))) for i in range(STEPS)]
        sent = scape_jax.traffic(module_step.lower(model, optimizer, batch_of(0)).compile())
    # Batch statistics are summed in an order that depends on the program and the CPU, and AdamS magnifies the difference.
    assert_close((numbers(model), found), (numbers(wanted), losses), "model", terms=STEPS)
    statistics = 6 * 256 * 4 * 1.5  # two in each pass and two for the state, which wire_bytes does not count
    assert sent["data"] - statistics <= 1.01 * reference.wire_bytes().total_bytes


class Net(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(64)(jnp.tanh(nn.BatchNorm(False, momentum=0.9)(nn.Dense(256, use_bias=False)(x))))


class TrainState(train_state.TrainState):
    batch_stats: dict


def linen_loss(variables, batch):
    out, new = Net().apply(variables, batch["x"], mutable=["batch_stats"])
    return jnp.mean((out - batch["y"]) ** 2), new


@functools.partial(jax.jit, donate_argnums=0)
def linen_step(state, batch):
    def loss_fn(params, batch):
        return linen_loss({"params": params, "batch_stats": state.batch_stats}, batch)

    (loss, new), grads = scape_jax.value_and_grad(loss_fn, has_aux=True, axis_name="data")(
        state.params, batch
    )
    return state.apply_gradients(grads=grads, **new), loss


def linen_variables():
    return Net().init(jax.random.key(0), jnp.ones((1, 64)))


def linen_state(tx):
    return TrainState.create(apply_fn=None, tx=tx, **linen_variables())


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_linen_that_closes_over_its_statistics_matches_make_train_step(kind):
    with jax.numpy_rank_promotion("allow"):
        wanted, losses, _ = by_make_train_step(
            linen_loss, scape(), linen_variables(), STEPS, wrt="params", has_aux=True
        )
        with jax.set_mesh(mesh_of(kind)):
            state, found = linen_state(optax.chain(scape())), []
            for i in range(STEPS):
                state, loss = jax.block_until_ready(linen_step(state, batch_of(i)))
                found.append(loss)
    variables = {"params": state.params, "batch_stats": state.batch_stats}
    assert_close((variables, found), (wanted, losses), "params", terms=STEPS)


DATA = {"axis_name": "data"}
OPTIMIZERS = {
    "onebit": lambda: scape_jax.onebit(1e-3, 0.25, linger=3, weight_decay=0.1, **DATA),
    "scape with a warm-up": lambda: scape(density_warmup_steps=3, weight_decay=0.1),
    "paper": lambda: scape(rule="paper", density_warmup_steps=2),
    "adamw": lambda: scape_jax.adamw(optax.linear_schedule(1e-3, 0, 9), **DATA),
    "topk": lambda: scape_jax.topk(1e-3, **DATA),
    "demo": lambda: scape_jax.demo(1e-3, **DATA),
    "sparseloco": lambda: scape_jax.sparseloco(1e-3, **DATA),
    "lion": lambda: scape_jax.distributed_lion(1e-3, **DATA),
    "bare scape": lambda: optax.chain(
        scape_jax.scale_by_scape(0.1, **DATA), optax.add_decayed_weights(0.1), optax.scale(-1e-3)
    ),
    "bare onebit": lambda: optax.chain(scape_jax.scale_by_onebit(**DATA), optax.scale(-1e-3)),
    "bare topk": lambda: optax.chain(scape_jax.topk_gradients(0.1, **DATA), optax.sgd(0.1)),
    "optax's own": lambda: optax.chain(scape_jax.all_reduce_gradients(**DATA), optax.sgd(0.1, 0.9)),
    "injected": lambda: optax.inject_hyperparams(scape_jax.scape)(1e-3, **DATA),
    "frozen": lambda: optax.partition(
        {"a": scape(), "b": scape_jax.onebit(1e-3, **DATA), "frozen": optax.set_to_zero()},
        lambda params: {name: {"in": "a", "out": "frozen"}.get(name, "b") for name in params},
    ),
}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:each optimizer in this optax.partition")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_matches_make_train_step(name):
    wanted, _, reference = by_make_train_step(tree_loss, OPTIMIZERS[name](), tree(), 6)
    with jax.set_mesh(mesh_of()):
        tx, params = optax.chain(OPTIMIZERS[name]()), jax.device_put(tree(), P())
        step = tree_step(tx)
        params, state, _ = trained(step, params, tx.init(params), 6)
        sent = scape_jax.traffic(step.lower(params, state, batch_of(0)).compile())
    assert_close(params, wanted, terms=6)
    assert sent["data"] == pytest.approx(reference.wire_bytes().total_bytes, rel=0.02)


@pytest.mark.long
def test_step_works_outside_jit_without_a_context_mesh():
    wanted, *_ = by_make_train_step(tree_loss, scape(), tree(), 2)
    tx, params = optax.chain(scape()), jax.device_put(tree(), jax.NamedSharding(mesh_of(), P()))
    params, *_ = trained(tree_step(tx).__wrapped__, params, tx.init(params), 2)
    assert_close(params, wanted, terms=2)


@pytest.mark.long
def test_steps_work_in_a_scan():
    wanted, *_ = tree_by_make_train_step()
    tx, batches = optax.chain(scape()), jax.tree.map(lambda *x: np.stack(x), *map(batch_of, range(STEPS)))

    @jax.jit
    def run(params, batches):
        step = lambda carry, batch: (tree_step(tx).__wrapped__(*carry, batch)[:2], None)  # noqa: E731
        return jax.lax.scan(step, (params, tx.init(params)), batches)[0][0]

    with jax.set_mesh(mesh_of("explicit")):
        assert_close(run(tree(), batches), wanted, terms=STEPS)


@pytest.mark.long
def test_workers_on_two_axes_match_one_axis():
    wanted, *_ = tree_by_make_train_step()
    axes = ("pod", "data")
    tx = scape(axis_name=axes)

    @jax.jit
    def step(params, state, batch):
        loss, grads = scape_jax.value_and_grad(tree_loss, axis_name=axes)(params, batch)
        return *tx.apply(grads, state, params, value=loss), loss

    with jax.set_mesh(mesh_of("explicit", pod=2, data=2)):
        params, state, losses = trained(step, tree(), tx.init(tree()), STEPS)
    assert_close((params, state.stats.loss), (wanted, losses[-1]), terms=STEPS)


@pytest.mark.long
def test_gasloc_islands_need_an_explicit_axis():
    outer = gasloc_jax.gasloc(axis_name="worker")
    run_round = gasloc_jax.make_round(
        gasloc_jax.make_local_step(tree_loss, scape()), outer, mesh_of(worker=2, data=2)
    )
    batches = jax.tree.map(
        lambda *x: np.stack(x).reshape(3, 2, 8, 64).swapaxes(0, 1), *map(batch_of, range(3))
    )
    wanted = run_round.mean_params(run_round(run_round.init(tree()), batches, 3)[0])
    step = gasloc_jax.with_gossip(tree_step(scape()), outer, 3)
    with (
        jax.set_mesh(mesh_of(worker=2, data=2)),
        pytest.raises(ValueError, match="make 'worker' an Explicit axis"),
    ):
        step.init(tree(), scape().init(tree()))
    with jax.set_mesh(mesh_of("explicit", worker=2, data=2)):
        params, *_ = trained(step, *step.init(tree(), scape().init(tree())), 3)
        assert_close(step.mean(params), wanted, "params")


@pytest.mark.long
def test_pmap_works_by_the_advice_of_its_error():
    tx = optax.chain(scape())
    with pytest.raises(ValueError, match=r"jax.pmap\(tx.init, axis_name='data'\)\(replicated_params\)"):
        tx.init(tree())
    params = jax.tree.map(lambda x: np.stack([x] * 4), tree())
    state, step = jax.pmap(tx.init, axis_name="data")(params), jax.pmap(tree_step(tx).__wrapped__, "data")
    for i in range(STEPS):
        params, state, _ = step(params, state, jax.tree.map(lambda x: x.reshape(4, -1, 64), batch_of(i)))
        jax.block_until_ready(params)
    for worker in (0, 3):
        assert_close(
            jax.tree.map(lambda x, w=worker: np.asarray(x)[w], params),
            tree_by_make_train_step()[0],
            terms=STEPS,
        )


@pytest.mark.long
@pytest.mark.parametrize(("kind", "name"), [("auto", "scape with a warm-up"), ("explicit", "onebit")])
def test_orbax_restores_into_a_state_that_was_only_traced(kind, name, tmp_path):
    """With sharded parameters, of which a trace knows nothing along Auto axes."""

    def create():
        model = Module(nnx.Rngs(0), sharded=kind == "auto")
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    tx = optax.chain(OPTIMIZERS[name]())
    steps = lambda pair, numbers: [float(module_step(*pair, batch_of(i))) for i in numbers]  # noqa: E731
    with jax.set_mesh(mesh := mesh_of(kind, data=2, model=2)), ocp.StandardCheckpointer() as checkpointer:
        first = create()
        steps(first, range(3))
        checkpointer.save(tmp_path / "saved", nnx.state(first))
        checkpointer.wait_until_finished()
        graph, like = nnx.split(nnx.eval_shape(create))
        shardings = nnx.get_named_sharding(like, mesh)
        leaves = zip(jax.tree.leaves(like), jax.tree.leaves(shardings), strict=True)
        like = jax.tree.structure(like).unflatten(
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=s) for x, s in leaves
        )
        second = nnx.merge(graph, checkpointer.restore(tmp_path / "saved", like))
        found, wanted = ((np.float32(steps(pair, range(3, 6))), numbers(pair[0])) for pair in (second, first))
    # Along an Auto axis XLA has sharded a bias of the first that comes back whole, so the next step is another program.
    (assert_close if kind == "auto" else assert_bit_equal)(found, wanted)


@pytest.mark.long
def test_a_train_state_goes_through_bytes_and_to_other_workers():
    with jax.numpy_rank_promotion("allow"):
        with jax.set_mesh(mesh_of()):
            state = linen_state(optax.chain(scape()))
            for i in range(3):
                state, _ = jax.block_until_ready(linen_step(state, batch_of(i)))
            restored = serialization.from_bytes(linen_state(state.tx), serialization.to_bytes(state))
            assert_bit_equal(
                linen_step(restored, batch_of(3))[0].params, linen_step(state, batch_of(3))[0].params
            )
        restored = restored.replace(opt_state=jax.device_get(scape_jax.resize_workers(restored.opt_state, 2)))
        with jax.set_mesh(mesh_of(data=2)):
            assert np.isfinite(linen_step(restored, batch_of(3))[1])
