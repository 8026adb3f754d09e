"""A whole flax.nnx.Module in a step, against a step written out by hand: dropout, batch statistics, what is trained."""

import copy
import functools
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


@functools.partial(jax.jit, static_argnums=0)
def loss_and_grads(graphdef: Any, params: Any, rest: Any, batch: Any) -> Any:
    """(loss, gradients, the rest after the call) as any user of flax.nnx gets them."""
    model = nnx.merge(graphdef, params, rest)
    loss, grads = nnx.value_and_grad(loss_fn)(model, batch)
    return loss, grads, nnx.state(model, nnx.Not(nnx.Param))


def keys_of(rest: Any, worker: int) -> Any:
    """Worker 0 has the model's own keys."""
    fold = lambda x: jax.random.fold_in(x, 2**32 - worker) if worker else x  # noqa: E731
    return jax.tree.map(lambda x: fold(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x, rest)


def mean(trees: list[Any]) -> Any:
    return jax.tree.map(lambda *x: sum(x) / len(x), *trees)


def by_hand(model: nnx.Module, workers: int, accumulate: int, steps: int = 2) -> list[float]:
    """The same on one device, worker after worker and micro-batch after micro-batch."""
    tx = sgd()
    graphdef, params, rest = nnx.split(model, nnx.Param, ...)
    opt_state, losses = tx.init(params), []
    for seed in range(steps):
        parts = jax.tree.map(lambda x: x.reshape(workers, accumulate, -1, x.shape[-1]), make_batch(seed))
        found, rests = [], []
        for worker in range(workers):
            own = keys_of(rest, worker)
            for i in range(accumulate):
                part = jax.tree.map(lambda x, at=(worker, i): x[at], parts)
                loss, grads, own = loss_and_grads(graphdef, params, own, part)
                found.append((loss, grads))
            rests.append(own)
        loss, grads = mean(found)
        updates, opt_state = tx.update(grads, opt_state, params)
        params = optax.apply_updates(params, updates)
        statistics = mean([nnx.filter_state(x, nnx.BatchStat) for x in rests])
        counts = nnx.filter_state(rests[0], nnx.RngCount)
        rest = nnx.merge_state(nnx.filter_state(rest, nnx.RngKey), counts, statistics)
        losses.append(float(loss))
    nnx.update(model, params, rest)
    return losses


@pytest.mark.sampled
@pytest.mark.parametrize(("workers", "accumulate"), [(2, 2), (1, 1)])
def test_step_is_the_one_written_by_hand(workers, accumulate):
    """Another dropout mask, a forgotten statistic or a tied layer that is counted twice changes the numbers."""
    ours, theirs = Net(nnx.Rngs(0)), Net(nnx.Rngs(0))
    losses, _ = trained(ours, workers, accumulate)
    assert losses == pytest.approx(by_hand(theirs, workers, accumulate), rel=1e-5)
    assert_close(values(ours), values(theirs), "params")
    assert np.any(values(ours, nnx.BatchStat)["norm"]["mean"])
    assert values(ours, nnx.RngCount)["dropout"]["rngs"]["count"] == 2 * accumulate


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
