"""A whole flax.nnx.Module in a step, against a step written out by hand: dropout, batch statistics, what is trained."""

import copy
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec

import scape_jax
from tests.helpers import assert_bit_equal, assert_close
from tests.own_models import Net, loss_fn, make_batch, values


def mesh_of(workers: int) -> jax.sharding.Mesh:
    return jax.make_mesh((workers,), ("data",), devices=jax.devices()[:workers])


def sgd(axis_name: str | None = None) -> Any:
    """Its steps grow with the gradients, so that rounding errors of tiny ones stay tiny."""
    return optax.chain(scape_jax.all_reduce_gradients(axis_name), optax.sgd(0.1))


def trained(model: nnx.Module, workers: int, accumulate: int, steps: int = 2) -> tuple[list[float], Any]:
    """(losses, opt_state) of steps that change `model`."""
    step = scape_jax.make_train_step(loss_fn, sgd("data"), mesh_of(workers), accumulate=accumulate)
    opt_state, losses = step.init(model), []
    for seed in range(steps):
        returned, opt_state, metrics = step(model, opt_state, make_batch(seed))
        assert returned is model
        losses.append(float(metrics["loss"]))
    return losses, opt_state


def draw_as_workers(monkeypatch: Any, workers: int) -> None:
    """Makes dropout draw each worker's rows from that worker's key. Worker 0 has the model's own."""
    bernoulli = jax.random.bernoulli

    def by_worker(key, p, shape, **options):
        keys = [key, *(jax.random.fold_in(key, 2**32 - i) for i in range(1, workers))]
        return jnp.concatenate([bernoulli(k, p, (shape[0] // workers, *shape[1:])) for k in keys])

    monkeypatch.setattr(jax.random, "bernoulli", by_worker)


def by_hand(model: nnx.Module, steps: int = 2) -> list[float]:
    """Takes the steps on one device, as any user of flax.nnx does."""

    @nnx.jit
    def step(model, optimizer, batch):
        loss, grads = nnx.value_and_grad(loss_fn)(model, batch)
        optimizer.update(model, grads)
        return loss

    optimizer = nnx.Optimizer(
        model, optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1)), wrt=nnx.Param
    )
    return [float(step(model, optimizer, make_batch(seed))) for seed in range(steps)]


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [2, 1])
def test_step_is_the_one_written_by_hand(workers, monkeypatch):
    """Another dropout mask, a forgotten statistic or a tied layer that is counted twice changes the numbers."""
    ours, theirs = Net(nnx.Rngs(0)), Net(nnx.Rngs(0))
    losses, _ = trained(ours, workers, 1)
    draw_as_workers(monkeypatch, workers)
    assert losses == pytest.approx(by_hand(theirs), rel=1e-5)
    assert_close(values(ours), values(theirs), "params")
    assert np.any(values(ours, nnx.BatchStat)["norm"]["mean"])


@pytest.mark.long
def test_run_continues_after_a_restart():
    """The model and the state hold all there is: also the random numbers of each worker go on."""
    whole = Net(nnx.Rngs(0))
    trained(whole, 2, 1, steps=4)

    step = scape_jax.make_train_step(loss_fn, sgd("data"), mesh_of(2))
    model = Net(nnx.Rngs(0))
    _, opt_state = trained(model, 2, 1)
    saved, opt_state = values(model), jax.device_get(opt_state)
    model = Net(nnx.Rngs(1))
    keys = saved["dropout"]["rngs"]
    keys["key"] = jax.random.wrap_key_data(keys["key"])
    nnx.update(model, saved)
    for seed in (2, 3):
        model, opt_state, _ = step(model, opt_state, make_batch(seed))
    assert_bit_equal(values(model), values(whole))


@pytest.mark.long
def test_model_can_be_evaluated_at_any_time():
    """Also through a view that was made before the first step, and as it was then through a copy."""
    model = Net(nnx.Rngs(0))
    copied = nnx.view(copy.deepcopy(model), deterministic=True, use_running_average=True)
    view = nnx.view(model, deterministic=True, use_running_average=True)
    batch, seen = make_batch(9), [float(loss_fn(view, make_batch(9)))]
    step = scape_jax.make_train_step(loss_fn, sgd("data"), mesh_of(2))
    opt_state = step.init(model)
    for seed in range(2):
        _, opt_state, _ = step(model, opt_state, make_batch(seed))
        seen.append(float(loss_fn(view, batch)))
    assert len(set(seen)) == 3 and np.isfinite(seen).all()
    assert float(loss_fn(copied, batch)) == seen[0]


def test_a_skipped_step_changes_nothing():
    """Else the statistics of a bad batch of one worker would stay in the model, as NaN."""
    model = Net(nnx.Rngs(0))
    step = scape_jax.make_train_step(loss_fn, sgd("data"), mesh_of(2))
    opt_state = step.init(model)
    model, opt_state, _ = step(model, opt_state, make_batch(0))
    before, bad = values(model), make_batch(1)
    bad["x"][-1] = np.nan
    model, opt_state, metrics = step(model, opt_state, bad)
    assert metrics["skipped"] == 1
    assert_bit_equal(values(model), before)


@pytest.mark.long
def test_multi_device_workers_match_single_device_workers():
    """The parameters are divided over two devices of each worker; everything else is as before."""
    ends = []
    for shape, names, specs in (((2,), ("data",), None), ((2, 2), ("data", "fsdp"), PartitionSpec("fsdp"))):
        mesh = jax.make_mesh(shape, names, devices=jax.devices()[: math.prod(shape)])
        model = nnx.Sequential(nnx.Linear(4, 2, rngs=nnx.Rngs(0)), nnx.Dropout(0.5, rngs=nnx.Rngs(1)))
        tx = scape_jax.adams(0.05, axis_name="data")
        step = scape_jax.make_train_step(loss_fn, tx, mesh, param_specs=specs)
        opt_state = step.init(model)
        for seed in range(2):
            model, opt_state, _ = step(model, opt_state, make_batch(seed))
        ends.append(values(model))
    assert_close(*ends, "params")


class Adapted(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.layer = nnx.LoRALinear(4, 1, lora_rank=2, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.layer(x)


def test_what_wrt_leaves_out_is_neither_sent_nor_stored_nor_changed():
    model = Adapted(nnx.Rngs(0))
    frozen = {name: getattr(model.layer, name)[...] for name in ("kernel", "bias")}
    before = values(model)["layer"]
    tx = scape_jax.adams(0.05, axis_name="data")
    step = scape_jax.make_train_step(loss_fn, tx, mesh_of(2), wrt=nnx.LoRAParam)
    opt_state = step.init(model)
    for seed in range(2):
        model, opt_state, _ = step(model, opt_state, make_batch(seed))
    after = values(model)["layer"]
    for name, x in frozen.items():
        assert_bit_equal(after[name], before[name])
        assert_bit_equal(np.asarray(x), before[name])  # the caller's own array is not donated
    assert all(np.any(after["lora"][name] != before["lora"][name]) for name in ("lora_a", "lora_b"))
    adapters = 4 * 2 + 2 * 1
    assert sum(x.size for x in jax.tree.leaves(opt_state) if x.ndim) == adapters
    assert step.wire_bytes().all_reduce_operand == 4 * adapters + 8


def test_wrt_that_selects_nothing_is_refused():
    step = scape_jax.make_train_step(loss_fn, sgd("data"), mesh_of(1), wrt=nnx.LoRAParam)
    with pytest.raises(ValueError, match=r"selects no parameters.*BatchStat, Param"):
        step.init(Net(nnx.Rngs(0)))
