"""Workers that share devices take the steps of workers with a device each, and hold once what they have alike."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec

import scape_jax
from tests import own_models
from tests.helpers import assert_bit_equal, assert_close, long, make_mesh
from tests.scape_jax.side_by_side import linear_loss, make_batches, make_params, one_program, run

W = 4
SHAPES = {"bias": (70,), "w": (37, 64)}
SCAPE = functools.partial(scape_jax.scape, 0.01, 0.1, block_size=64)
METHODS = {
    "adamw": functools.partial(scape_jax.adamw, 0.01),
    "scape": functools.partial(SCAPE, density_warmup_steps=2, payload_dtype="float32"),
    "onebit": functools.partial(scape_jax.onebit, 0.01, 0.5, block_size=1024),
    "adams in bfloat16": functools.partial(scape_jax.adams, 0.01, payload_dtype=jnp.bfloat16),
    "scape sharded": functools.partial(
        SCAPE, density_warmup_steps=2, payload_dtype="float32", sharded=jnp.float32
    ),
    "paper": functools.partial(SCAPE, rule="paper"),
    "paper by indices": functools.partial(SCAPE, rule="paper", codec="index", density_warmup_steps=2),
    "paper sharded": functools.partial(SCAPE, rule="paper", sharded=jnp.float32),
    "topk": functools.partial(scape_jax.topk, 0.01, 0.1, block_size=64),
    "distributed_lion": functools.partial(scape_jax.distributed_lion, 0.01),
    "demo": functools.partial(scape_jax.demo, 0.01, 0.1, block_size=64),
    # With a small eps all entries of Adam's first step have one size, and rounding chooses among them.
    "sparseloco": functools.partial(scape_jax.sparseloco, 0.01, 0.1, eps=0.1, block_size=64),
}
ADAMW = METHODS["adamw"](axis_name="data")


def shared(devices: int = 1, workers: int = W, **options: Any) -> scape_jax.SharedMesh:
    return scape_jax.shared_mesh({"data": workers}, jax.devices()[:devices], **options)


@functools.cache
def records(name: str, mesh: Any) -> Any:
    """Parameters, state and metrics of five steps, of which one worker spoils the third."""
    batches = make_batches(2 * W, 5, shapes=SHAPES)
    batches[2]["w"][5, 0, 0] = np.nan
    tx = one_program(METHODS[name](axis_name="data"))
    step = scape_jax.make_train_step(linear_loss, tx, mesh, accumulate=2, telemetry=True)
    return run(step, make_params(shapes=SHAPES), batches)


@pytest.mark.parametrize(
    ("name", "devices"),
    [
        ("scape", 2),
        ("adamw", 1),
        *(pytest.param(name, 1 + i % 2, marks=long) for i, name in enumerate(list(METHODS)[2:])),
    ],
)
def test_shared_devices_match_separate_devices(name, devices):
    found = records(name, shared(devices))
    assert_close(found, records(name, make_mesh(W)), "params")
    assert_bit_equal(found[2][0], found[1][0])


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{"devices": 2}, {"together": True}], ids=str)
def test_sharing_options_match_separate_devices(options):
    assert_close(records("onebit", shared(**options)), records("onebit", make_mesh(W)), "params")


@long
@pytest.mark.parametrize("devices", [1, 2])
def test_dropout_statistics_and_weights_are_per_worker(devices):
    def loss_fn(model, batch):
        loss = own_models.loss_fn(model, batch)
        return loss, {"square": loss**2}

    loss_fn.batch_weight = lambda batch: jnp.sum(jnp.abs(batch["y"]))

    def trained(mesh):
        model = own_models.Net(nnx.Rngs(0))
        tx = optax.chain(scape_jax.all_reduce_gradients("data"), optax.sgd(0.1))
        step = scape_jax.make_train_step(loss_fn, tx, mesh, has_aux=True)
        state = step.init(model)
        for seed in range(2):
            model, state, metrics = step(model, state, own_models.make_batch(seed))
        return own_models.values(model), metrics, step.wire_bytes().total_bytes

    assert_close(trained(shared(devices)), trained(make_mesh(W)), "model")


def test_a_loss_may_communicate():
    """Workers that took turns could not: each needs the batches of all."""

    def loss_fn(params, x):
        centred = x - jax.lax.pmean(jnp.mean(x), "data")
        return jnp.mean((params * centred - jax.lax.axis_index("data")) ** 2)

    steps = [scape_jax.make_train_step(loss_fn, ADAMW, mesh) for mesh in (shared(2), make_mesh(W))]
    assert_close(*(run(step, np.float32(1), [np.arange(8, dtype=np.float32)]) for step in steps))


def test_the_mesh_of_the_devices_may_be_set():
    with jax.set_mesh(shared(2).mesh):
        found = records.__wrapped__("adamw", shared(2))
    assert_close(found, records("adamw", make_mesh(W)), "params")


def test_a_restored_state_takes_the_program_of_a_new_one():
    step = scape_jax.make_train_step(linear_loss, METHODS["onebit"](axis_name="data"), shared())
    params, (batch,) = step.place(make_params(shapes=SHAPES)), make_batches(W, 1, shapes=SHAPES)
    new, restored = (
        step.lower(params, make(params), batch).as_text() for make in (step.init, step.abstract_state)
    )
    assert new == restored


def test_activations_and_parameters_are_held_once():
    params, rows = {"w": jnp.ones((16, 16))}, 4096

    def memory(workers, **options):
        loss_fn = lambda params, x: jnp.sum(jnp.tanh(jnp.tanh(jnp.outer(x, params["w"][0])) @ params["w"]))  # noqa: E731
        step = scape_jax.make_train_step(loss_fn, ADAMW, shared(1, workers, **options))
        lowered = step.lower(params, step.abstract_state(params), jnp.ones(workers * rows))
        stats = lowered.compile().memory_analysis()
        return stats.argument_size_in_bytes - 4 * workers * rows, stats.temp_size_in_bytes

    (kept, temporary), (kept_of_many, of_many) = memory(2), memory(16)
    assert kept_of_many == kept and of_many < 1.5 * temporary
    assert memory(16, together=True)[1] > 8 * temporary


@pytest.mark.parametrize(("workers", "devices"), [(3, 3), (8, 8), (24, 8)])
def test_a_number_of_workers_takes_the_devices_at_hand(workers, devices):
    step = scape_jax.make_train_step(lambda w, x: jnp.mean(w * x), ADAMW, workers)
    assert (step.num_workers, step.mesh.size) == (workers, devices)
    assert isinstance(step.workers, scape_jax.SharedMesh) == (workers > devices)
    found = run(step, np.float32(1), [np.arange(24, dtype=np.float32)] * 3)
    assert found[0][2]["loss"] == pytest.approx(11.5)
    assert [program._cache_size() for program in step._programs.made.values()] == [1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mesh": 12}, r"divided evenly .* Use 16 workers, or .*jax.devices\(\)\[:6\]"),
        ({"mesh": 0}, "whole number of workers"),
        ({"mesh": 2.0}, "whole number of workers"),
        ({"offload": True}, "offload needs separate devices for each worker"),
        ({"param_specs": PartitionSpec()}, "param_specs needs separate devices for each worker"),
        ({"tx": scape_jax.adamw(0.01)}, "must give all workers .* the same update"),
    ],
)
def test_options_that_need_separate_devices_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        scape_jax.make_train_step(linear_loss, **{"tx": ADAMW, "mesh": 16} | options).init(make_params())
