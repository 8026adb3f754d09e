"""`with_gossip` around the steps that people have: the numbers of `make_round`, on every kind of mesh, with checkpoints."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from tests.gasloc_jax import own_steps as own
from tests.gasloc_jax.own_steps import TX, batch_of, on_host, plain_params, plain_step
from tests.gasloc_jax.side_by_side import mesh_of
from tests.helpers import assert_bit_equal, assert_close, long

H = 3
OUTERS = {
    "gasloc": lambda: gj.gasloc(axis_name="data"),
    "nesterov_gossip": lambda: gj.nesterov_gossip(axis_name="data"),
    "diloco": lambda: gj.diloco(axis_name="data"),
    "int8": lambda: gj.gasloc(axis_name="data", payload_dtype=jnp.int8),
    "chain": lambda: optax.chain(optax.clip(0.02), gj.gasloc(axis_name="data")),
}


def by_rounds(
    outer, workers, rounds=2, loss_fn=own.plain_loss, model=None, change=lambda number, batches: batches
):
    """(round, its state, each round's loss) of `make_round` on the batches that the loops here take."""
    run = gj.make_round(gj.make_local_step(loss_fn, TX), outer, mesh_of(data=workers), "data")
    state, losses = run.init(plain_params() if model is None else model), []
    for number in range(rounds):
        state, metrics = run(state, change(number, own.round_batches(number, workers, H)), H)
        losses.append(np.mean(metrics["loss"]))
    return run, state, np.array(losses)


def by_steps(step, params, calls=2 * H, batch_of=batch_of):
    params, opt_state = step.init(params, TX.init(params))
    losses = []
    for i in range(calls):
        params, opt_state, loss = step(params, opt_state, batch_of(i))
        losses.append(np.asarray(loss))
    return params, opt_state, np.array(losses)


def assert_a_round_lowers_nothing(step, params, opt_state):
    seen = []

    def note(event, secs, **details):
        if event.endswith("jaxpr_to_mlir_module_duration"):
            seen.append(details)

    jax.monitoring.register_event_duration_secs_listener(note)
    try:
        for i in range(H):
            params, opt_state, _ = step(params, opt_state, batch_of(i))
    finally:
        jax.monitoring.unregister_event_duration_listener(note)
    assert not seen


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["int8", "chain"])
def test_calls_give_the_parameters_of_rounds(name):
    run, state, losses = by_rounds(OUTERS[name](), 4)
    with jax.set_mesh(mesh_of(data=4)):
        step = gj.with_gossip(plain_step, OUTERS[name](), H)
        params, opt_state, found = by_steps(step, plain_params())
        assert_close(params, state.params, "params")
        assert_close(step.mean(params), run.mean_params(state), "params")
        assert_close(found.reshape(2, H).mean(1), losses, "params")
        assert opt_state.round.tolist() == [2] * 4
        assert gj.traffic(step.lower(params, opt_state, batch_of(0)))["data"] in range(1, 9), "the loss alone"
        assert_a_round_lowers_nothing(step, params, opt_state)


@long
@pytest.mark.parametrize("explicit", [False, True])
def test_nnx_objects_change_in_place_as_in_rounds(explicit):
    """Dropout and batch statistics too: each worker draws the numbers that it draws in a round."""
    run, state, _ = by_rounds(OUTERS["gasloc"](), 2, 1, own.nnx_loss, own.nnx_objects()[0])
    wanted = on_host(nnx.to_pure_dict(nnx.state(run.mean_params(state))))
    with jax.set_mesh(mesh_of(explicit, data=2)):
        model, optimizer = own.nnx_objects()
        step = gj.with_gossip(own.nnx_step, OUTERS["gasloc"](), H)
        step.init(model, optimizer)
        for i in range(H):
            loss = step(model, optimizer, batch_of(i))
        assert loss.shape == () and optimizer.step[...].tolist() == [H, H]
        mean = step.mean(model)
        assert_close(on_host(nnx.to_pure_dict(nnx.state(mean))), wanted, "model")
        mean.eval()
        assert mean(batch_of(0)["x"]).shape == (own.ROWS, 1)


@long
@pytest.mark.parametrize(("make_key", "explicit"), [(jax.random.key, True), (jax.random.PRNGKey, False)])
def test_train_state_with_batch_stats_and_key_matches_unwrapped_step(make_key, explicit):
    """Before the first exchange worker 0 is the unwrapped step on its rows; the other has equal rows but its own dropout."""
    half = jax.tree.map(lambda x: x[: own.ROWS // 2], batch_of(0))
    alone = own.linen_state(make_key(1))
    for _ in range(H - 1):
        alone, _ = own.linen_step(alone, half)
    with jax.set_mesh(mesh_of(explicit, data=2)):
        step = gj.with_gossip(own.linen_step, gj.local_sgd("data"), H)
        state, twice = (
            step.init(own.linen_state(make_key(1))),
            jax.tree.map(lambda x: np.tile(x, (2, 1)), half),
        )
        for _ in range(H - 1):
            state, metrics = step(state, twice)
        both = on_host((state.inner.params, state.inner.batch_stats))
        assert_close(jax.tree.map(lambda x: x[0], both), (alone.params, alone.batch_stats), "model")
        assert not np.allclose(*both[0]["Dense_1"]["kernel"])
        state, metrics = step(state, twice)
        params, stats = on_host((state.inner.params, state.inner.batch_stats))
        assert_close(*params["Dense_1"]["kernel"], "params")
        assert not np.array_equal(*stats["BatchNorm_0"]["var"]), "statistics stay with their worker"
        mean = step.mean(state)
        assert isinstance(mean, own.TrainState) and int(mean.step) == H and metrics["loss"].shape == ()
        assert_close(mean.batch_stats, jax.tree.map(lambda x: x.mean(0), stats))


def test_a_raw_key_of_another_generator_is_no_batch():
    """MaxText's generator has keys of four numbers, which two workers could share out as rows."""
    with jax.default_prng_impl("rbg"), jax.set_mesh(mesh_of(False, data=2)):
        draw = lambda state, key: (state | {"w": jax.random.normal(key, (3,))}, 0.0)  # noqa: E731
        step = gj.with_gossip(draw, gj.local_sgd("data"), H)
        state, _ = step(step.init({"w": jnp.zeros(3)}), jax.random.PRNGKey(0))
    assert not np.array_equal(*on_host(state.inner["w"]))


def linen_loop():
    step = gj.with_gossip(own.linen_step, OUTERS["int8"](), H)
    held = {"state": step.init(own.linen_state(jax.random.key(1)))}
    return (lambda batch: held.update(state=step(held["state"], batch)[0])), (lambda: held), held.update


def plain_loop():
    step = gj.with_gossip(plain_step, OUTERS["gasloc"](), H)
    held = dict(zip("ab", step.init(plain_params(), TX.init(plain_params())), strict=True))
    return (
        (lambda batch: held.update(zip("ab", step(*held.values(), batch), strict=False))),
        (lambda: held),
        held.update,
    )


def nnx_loop():
    step = gj.with_gossip(own.nnx_step, OUTERS["nesterov_gossip"](), H)
    model, optimizer = step.init(*own.nnx_objects())
    objects = {"model": model, "optimizer": optimizer}
    state = lambda: {name: nnx.state(x) for name, x in objects.items()}  # noqa: E731
    restore = lambda saved: [nnx.update(x, saved[name]) for name, x in objects.items()]  # noqa: E731
    return functools.partial(step, model, optimizer), state, restore


@long
@pytest.mark.parametrize(
    ("loop", "explicit"), [(plain_loop, True), (linen_loop, False), (nnx_loop, False), (nnx_loop, True)]
)
def test_a_checkpoint_in_the_middle_of_a_round_continues_bit_for_bit(loop, explicit, tmp_path):
    with jax.set_mesh(mesh_of(explicit, data=4)), ocp.StandardCheckpointer() as checkpoints:
        take, state, _ = loop()
        for i in range(3 * H):
            if i == H + 1:
                checkpoints.save(tmp_path / "saved", state())
                checkpoints.wait_until_finished()
            take(batch_of(i))
        wanted = on_host(jax.tree.leaves(state()))
        take, state, restore = loop()
        restore(checkpoints.restore(tmp_path / "saved", state()))
        for i in range(H + 1, 3 * H):
            take(batch_of(i))
        assert_bit_equal(on_host(jax.tree.leaves(state())), wanted)


def test_an_earlier_state_continues_at_its_own_place_in_the_round():
    """From NumPy arrays, and with an array that stands twice, which could not be donated."""
    with jax.set_mesh(mesh_of(data=2)):
        step = gj.with_gossip(plain_step, OUTERS["diloco"](), H)
        params, opt_state, _ = by_steps(step, plain_params(), H + 1)
        saved, results = on_host((params, opt_state)), []
        for args in ((params, opt_state._replace(skipped=opt_state.round)), saved):
            for i in range(H - 1):
                *args, _ = step(*args, batch_of(i))
            assert args[1].round.tolist() == [2, 2]
            results.append(on_host(args[0]))
        assert_bit_equal(*results)


SPECS = {"in": P(None, "model"), "out": P("model")}


@pytest.mark.parametrize("explicit", [False, pytest.param(True, marks=long)])
def test_sharded_parameters_stay_so(explicit):
    mesh = mesh_of(explicit, data=2, model=2)
    _, state, _ = by_rounds(OUTERS["diloco"](), 2)
    with jax.set_mesh(mesh):
        step = gj.with_gossip(plain_step, OUTERS["diloco"](), H)
        params, opt_state, _ = by_steps(step, jax.device_put(plain_params(), SPECS))
        assert_close(params, state.params, "params")
        for tree in (params, opt_state.anchor, opt_state.inner[0].nu, opt_state.outer.outer[0].trace):
            assert tree["in"].addressable_data(0).shape == (1, own.WIDTH, own.HIDDEN // 2)
        assert step.mean(params)["out"].addressable_data(0).shape == (own.HIDDEN // 2, 1)
        sent = gj.traffic(step.lower(params, opt_state, batch_of(0)))
        assert sent["data"] <= 8 and sent["model"] < 4 * own.WIDTH * own.HIDDEN // 8, "nothing is gathered"
        assert_a_round_lowers_nothing(step, params, opt_state)


@long
@pytest.mark.parametrize("explicit", [False, True])
def test_an_island_splits_its_rows_and_its_messages(explicit):
    _, state, _ = by_rounds(OUTERS["gasloc"](), 2)
    with jax.set_mesh(mesh_of(explicit, data=2, island=2)):
        step = gj.with_gossip(plain_step, gj.gasloc(axis_name="data", island_axis="island"), H)
        params, opt_state, _ = by_steps(step, plain_params())
        assert_close(params, state.params, "params")
        sent = gj.traffic(step.lower(params, opt_state, batch_of(0)))
        assert sent["data"] <= 8 and sent["island"] >= 4 * own.WIDTH * own.HIDDEN


@long
def test_jit_shardings_work_without_a_context_mesh():
    """The usual data-parallel jit. Its sharding of the batch says which axis has the rows, here the second."""
    mesh = mesh_of(data=2)
    whole, rows = NamedSharding(mesh, P()), NamedSharding(mesh, P(None, "data"))

    def by_columns(params, opt_state, batch):
        return plain_step(params, opt_state, jax.tree.map(jnp.transpose, batch))

    jitted = jax.jit(
        by_columns, in_shardings=(whole, whole, rows), out_shardings=whole, donate_argnums=(0, 1)
    )
    step = gj.with_gossip(jitted, OUTERS["gasloc"](), H)
    transposed = lambda i: jax.tree.map(np.transpose, batch_of(i))  # noqa: E731
    params, _, _ = by_steps(step, jax.device_put(plain_params(), whole), batch_of=transposed)
    assert_close(params, by_rounds(OUTERS["gasloc"](), 2)[1].params, "params")


@long
@pytest.mark.parametrize("explicit", [False, True])
def test_a_worker_that_is_not_finite_is_dropped_as_in_rounds(explicit):
    def spoil_round(number, batches):
        batches["x"][1, 1, 0, 0] *= np.nan if number == 0 else 1
        return batches

    def spoil_step(i):
        batch = batch_of(i)
        batch["x"][own.ROWS // 2, 0] *= np.nan if i == 1 else 1
        batch["y"] = batch_of(i)["y"]
        return batch

    _, state, _ = by_rounds(OUTERS["gasloc"](), 2, change=spoil_round)
    with jax.set_mesh(mesh_of(explicit, data=2, model=2)):
        step = gj.with_gossip(plain_step, OUTERS["gasloc"](), H)
        params, opt_state, _ = by_steps(step, jax.device_put(plain_params(), SPECS), batch_of=spoil_step)
    assert opt_state.skipped.tolist() == [0, 1] and np.isfinite(params["in"]).all()
    assert_close(params, state.params, "params")


def test_sums_are_added_and_rows_concatenated():
    """Numbers, flags and keys go in; a sum comes out whole, rows joined; an integer beside the parameters stays."""

    def train_step(model, rows, key, rate, *, double):
        model = {"w": model["w"] + rate * (2 if double else 1) * rows.mean(), "count": model["count"] + 1}
        return {"rows": rows + 1, "drawn": jax.random.uniform(key, (1,)), "sum": rows.sum()}, model

    with jax.set_mesh(mesh_of(data=2)):
        step = gj.with_gossip(train_step, gj.local_sgd("data"), 2)
        model, rows = step.init({"w": jnp.zeros(()), "count": 0}), np.arange(4)
        out, model = step(model, rows, jax.random.key(0), 0.5, double=True)
        assert model.inner["w"].tolist() == [0.5, 2.5]
        assert out["rows"].tolist() == [1, 2, 3, 4] and out["sum"] == 6
        first, second = out["drawn"].tolist()
        assert first == jax.random.uniform(jax.random.key(0), ()) != second
        raw, model = step(model, rows, jax.random.PRNGKey(0), 1.0, double=False)
        assert raw["drawn"].tolist() == [first, second]
        assert model.inner["w"].tolist() == [3.0, 3.0] and model.inner["count"].tolist() == [2, 2]


@long
def test_untrained_nnx_variables_are_not_exchanged():
    """What the optimizer does not train is not exchanged, and a metric that the loop resets goes to all workers again."""

    @nnx.jit(donate_argnums=(0, 1))
    def train_step(model, optimizer, metrics, batch):
        loss, grads = nnx.value_and_grad(own.nnx_loss, argnums=nnx.DiffState(0, nnx.LoRAParam))(model, batch)
        optimizer.update(model, grads)
        metrics.update(loss=loss)
        return loss

    with jax.set_mesh(mesh_of(data=2)):
        layer = nnx.LoRALinear(own.WIDTH, own.WIDTH, lora_rank=2, rngs=nnx.Rngs(0))
        model, kernel = nnx.Sequential(layer, nnx.clone(layer)), np.array(layer.kernel[...])
        optimizer = nnx.Optimizer(model, TX, wrt=nnx.LoRAParam)
        metrics = nnx.MultiMetric(loss=nnx.metrics.Average("loss"))
        step = gj.with_gossip(train_step, OUTERS["gasloc"](), H)
        step.init(model, optimizer, metrics)
        for _ in range(2):
            losses = [float(step(model, optimizer, metrics, batch_of(i))) for i in range(H)]
            assert_close(step.mean(metrics).compute()["loss"], np.float32(np.mean(losses)), "params")
            metrics.reset()
        assert len(jax.tree.leaves(optimizer.gossip.anchor)) == 4
        assert_bit_equal(step.mean(model).layers[0].kernel[...], kernel)


@long
@pytest.mark.parametrize("explicit", [False, True])
@pytest.mark.parametrize("sizes", [{"data": 2}, {"data": 2, "model": 2}], ids=["whole", "sharded"])
def test_step_written_for_the_global_mesh_works(sizes, explicit):
    """It names the workers' axis in a sharding, and closes over an array of the mesh; shard_map refuses both."""
    _, state, _ = by_rounds(OUTERS["gasloc"](), 2)
    with jax.set_mesh(mesh_of(explicit, **sizes)):
        ones, constrain = (
            jnp.ones((1, own.WIDTH)),
            jax.reshard if explicit else jax.lax.with_sharding_constraint,
        )

        @jax.jit
        def train_step(params, opt_state, batch):
            return plain_step(params, opt_state, batch | {"x": constrain(batch["x"] * ones, P("data"))})

        params = jax.device_put(plain_params(), SPECS if "model" in sizes else P())
        params, _, _ = by_steps(gj.with_gossip(train_step, OUTERS["gasloc"](), H), params)
        assert_close(params, state.params, "params")


def test_a_local_step_updates_the_state_in_place():
    def copies(lowered):
        return len(re.findall(r"f32\S* copy\(", lowered.compile().as_text().partition("\nENTRY")[2]))

    params, step = plain_params(), gj.with_gossip(plain_step, OUTERS["gasloc"](), H)
    alone = jax.jit(plain_step, donate_argnums=(0, 1)).lower(params, TX.init(params), batch_of(0))
    assert copies(step.lower(*step.init(params, TX.init(params)), batch_of(0))) <= copies(alone)
