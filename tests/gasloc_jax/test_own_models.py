"""Rounds of a user's own model: each worker's dropout and batch statistics, frozen parts, auxiliary values."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gasloc_jax
import scape_jax
from tests.gasloc_jax.side_by_side import make_mesh
from tests.helpers import assert_bit_equal, assert_close
from tests.own_models import Net, loss_fn, make_batch, values

STEPS = 2


def make_round(local_step: gasloc_jax.LocalStep, workers: int) -> gasloc_jax.Round:
    """The parameters of the workers are their mean after each round."""
    outer = gasloc_jax.diloco(1.0, 0.0, axis_name="worker")
    return gasloc_jax.make_round(local_step, outer, make_mesh(workers))


def batches_of(workers: int) -> Any:
    drawn = [make_batch(i) for i in range(workers * STEPS)]
    return jax.tree.map(lambda *x: np.stack(x).reshape(workers, STEPS, *x[0].shape), *drawn)


def alone(worker: int) -> Any:
    """A worker's model after its local steps, as any user of flax.nnx takes them."""
    model = Net(nnx.Rngs(0))
    if worker:
        key = model.dropout.rngs.key
        key[...] = jax.random.fold_in(key[...], 2**32 - worker)
    optimizer = nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer, batch):
        optimizer.update(model, nnx.grad(loss_fn)(model, batch))

    for i in range(STEPS):
        step(model, optimizer, make_batch(STEPS * worker + i))
    return values(model)


@pytest.mark.long
def test_round_of_a_module_matches_its_workers_alone():
    run_round = make_round(gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1)), 2)
    state, _ = run_round(run_round.init(Net(nnx.Rngs(0))), batches_of(2), STEPS)
    first, second = alone(0), alone(1)
    mean = run_round.mean_params(state)
    assert isinstance(mean, Net)
    wanted = jax.tree.map(lambda a, b: (a + b) / 2 if a.dtype == np.float32 else a, first, second)
    assert_close(values(mean), wanted, "params")
    # Statistics and random numbers stay each worker's own.
    for worker, own in enumerate((first, second)):
        got = values(run_round.worker_params(state, worker))
        assert_close([got["norm"]["mean"], got["dropout"]], [own["norm"]["mean"], own["dropout"]], "params")


@pytest.mark.long
def test_an_island_is_a_step_of_its_devices():
    """One worker of two devices: their gradients and statistics are those of its whole batch."""
    tx = optax.chain(scape_jax.all_reduce_gradients("data"), optax.sgd(0.1))
    outer = gasloc_jax.diloco(1.0, 0.0, axis_name="worker", island_axis="data")
    run_round = gasloc_jax.make_round(gasloc_jax.make_local_step(loss_fn, tx), outer, make_mesh(1, 2))
    state, _ = run_round(run_round.init(Net(nnx.Rngs(0))), batches_of(1), STEPS)

    model, mesh = Net(nnx.Rngs(0)), jax.make_mesh((2,), ("data",), devices=jax.devices()[:2])
    step = scape_jax.make_train_step(loss_fn, tx, mesh)
    opt_state = step.init(model)
    for i in range(STEPS):
        model, opt_state, _ = step(model, opt_state, make_batch(i))
    for found in (run_round.mean_params(state), run_round.worker_params(state, 0)):
        assert_close(values(found), values(model), "params")


def test_frozen_parts_are_not_exchanged_and_keep_their_bits():
    """Also in the mean of three workers, whose sum is rounded."""
    model = nnx.LoRALinear(4, 1, lora_rank=2, rngs=nnx.Rngs(0))
    before = values(model)
    local_step = gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1), wrt=nnx.LoRAParam)
    run_round = make_round(local_step, 3)
    state, metrics = run_round(run_round.init(model), batches_of(3), STEPS)
    after = values(run_round.mean_params(state))
    assert_bit_equal([after["kernel"], after["bias"]], [before["kernel"], before["bias"]])
    assert np.any(after["lora"]["lora_b"] != before["lora"]["lora_b"])
    only_adapters = make_round(gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1)), 3)
    adapters = {"a": jnp.zeros((4, 2)), "b": jnp.zeros((2, 1))}
    assert metrics["wire_bytes"] == run_round.wire_bytes(model) == only_adapters.wire_bytes(adapters) > 0


def test_joining_workers_get_distinct_random_keys():
    local_step = gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1))
    state = make_round(local_step, 1).init(Net(nnx.Rngs(0)))
    larger = make_round(local_step, 3)
    state = larger.resize(state)
    keys = [values(larger.worker_params(state, n))["dropout"]["rngs"]["key"].tobytes() for n in range(3)]
    assert len(set(keys)) == 3
    assert keys[0] == values(Net(nnx.Rngs(0)))["dropout"]["rngs"]["key"].tobytes()


def masked(model: Any, batch: Any) -> Any:
    total = jnp.sum(batch["mask"])
    mean = jnp.sum(batch["mask"] * batch["x"]) / total
    return model["params"]["w"] * mean, {"mean": mean, "calls": model["calls"] + 1}


masked.batch_weight = lambda batch: jnp.sum(batch["mask"])  # type: ignore[attr-defined]


@pytest.mark.parametrize("accumulate", [1, 2])
def test_auxiliary_values_are_averaged_over_targets(accumulate):
    """Averaged over the targets of all steps, of which a micro-batch may have none."""
    batches = {"x": np.arange(8, dtype=np.float32), "mask": np.array([1, 0, 0, 0, 1, 1, 0.5, 3], np.float32)}
    options = {"wrt": "params", "has_aux": True, "accumulate": accumulate}
    run_round = make_round(gasloc_jax.make_local_step(masked, optax.sgd(0.0), **options), 1)
    state = run_round.init({"params": {"w": jnp.float32(2)}, "calls": jnp.int32(0)})
    state, metrics = run_round(state, jax.tree.map(lambda x: x.reshape(1, 2, 4), batches), 2)
    wanted = np.average(batches["x"], weights=batches["mask"])
    assert float(metrics["mean"][0]) == pytest.approx(wanted, rel=1e-6)
    assert float(metrics["loss"][0]) == pytest.approx(2 * wanted, rel=1e-6)
    assert run_round.mean_params(state)["calls"] == 2


@pytest.mark.long
def test_custom_gradients_work_with_model_state():
    local_step = gasloc_jax.make_local_step(
        loss_fn, optax.sgd(0.1), value_and_grad=lambda f: jax.value_and_grad(f)
    )
    run_round = make_round(local_step, 1)
    state = run_round.init(Net(nnx.Rngs(0)))
    with pytest.raises(ValueError, match="value_and_grad does not work for a model with state"):
        run_round(state, batches_of(1), STEPS)
    with pytest.raises(ValueError, match="value_and_grad cannot be combined with accumulate"):
        gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1), value_and_grad=lambda f: f, accumulate=2)
