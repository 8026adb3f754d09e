"""Batches whose targets have weights: total loss over total weight, however workers and micro-batches split them."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec

import scape_jax
from tests.helpers import assert_close, make_mesh

SPLITS = [(1, 2), (4, 1), (2, 2)]  # (workers, micro-batches)


def loss_fn(params: Any, batch: Any) -> jax.Array:
    """A user's own: NaN of a part without targets."""
    errors = (batch["x"] @ params["w"] - batch["y"]) ** 2
    return jnp.sum(batch["mask"] * errors) / jnp.sum(batch["mask"])


def weighted_loss(params: Any, batch: Any) -> jax.Array:
    return loss_fn(params, batch)


weighted_loss.batch_weight = lambda batch: jnp.sum(batch["mask"])  # type: ignore[attr-defined]


def make_batch(mask: Any) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    draw = lambda *shape: rng.standard_normal(shape).astype(np.float32)  # noqa: E731
    return {"x": draw(8, 3), "y": draw(8), "mask": np.array(mask, np.float32)}


def mean_over_workers(loss: Any, params: Any, batch: Any, workers: int, accumulate: int) -> Any:
    """The average over workers of (loss, gradients), as an optimizer takes it."""

    def local(params, batch):
        found = scape_jax.loss_and_grads(loss, params, batch, accumulate, "data")
        return jax.lax.pmean(found, "data")

    whole = PartitionSpec()
    specs = {"in_specs": (whole, PartitionSpec("data")), "out_specs": whole, "check_vma": False}
    return jax.jit(jax.shard_map(local, mesh=make_mesh(workers), **specs))(params, batch)


@pytest.mark.parametrize(("workers", "accumulate"), SPLITS)
def test_mean_is_over_all_targets(workers, accumulate):
    """Rows 2 and 3 are a part of weight 0 in every split; row 7 weighs as much as three."""
    params, batch = {"w": jnp.arange(3.0)}, make_batch([1, 0, 0, 0, 1, 1, 0.5, 3])
    want = jax.value_and_grad(loss_fn)(params, batch)
    assert_close(mean_over_workers(weighted_loss, params, batch, workers, accumulate), want, terms=8)


@pytest.mark.parametrize(("workers", "accumulate"), SPLITS)
def test_nothing_to_learn_is_a_zero_gradient(workers, accumulate):
    params = {"w": jnp.arange(3.0)}
    loss, grads = mean_over_workers(weighted_loss, params, make_batch([0] * 8), workers, accumulate)
    assert float(loss) == 0 and not np.any(grads["w"])


def test_a_gradient_that_is_not_finite_stays_so():
    params, batch = {"w": jnp.arange(3.0)}, make_batch([1, 0, 0, 0, 1, 1, 0, 1])
    batch["y"][0] = np.nan
    loss, grads = mean_over_workers(weighted_loss, params, batch, 4, 1)
    assert np.isnan(loss) and np.isnan(grads["w"]).all()


def test_weights_add_bytes_only_when_present():
    def none_here(params, batch):
        return loss_fn(params, batch)

    none_here.batch_weight = lambda batch: None
    batch = make_batch([1] * 8)
    for loss, sent in (
        (lambda params, batch: jnp.mean(batch["x"] @ params["w"]), 0),
        (none_here, 0),
        (weighted_loss, 4),
    ):
        local = functools.partial(scape_jax.loss_and_grads, loss, accumulate=1, axis_name="data")
        mapped = jax.shard_map(
            local,
            mesh=make_mesh(4),
            in_specs=(PartitionSpec(), PartitionSpec("data")),
            out_specs=PartitionSpec(),
            check_vma=False,
        )
        assert scape_jax.collective_operand_bytes(mapped, {"w": jnp.ones(3)}, batch)["all_reduce"] == sent


@pytest.mark.parametrize("make", [scape_jax.adams, scape_jax.scape, scape_jax.onebit])
def test_step_tells_the_loss_over_all_targets(make):
    params, batch = {"w": jnp.arange(3.0)}, make_batch([1, 0, 0, 0, 1, 1, 0.5, 3])
    step = scape_jax.make_train_step(weighted_loss, make(1e-3, axis_name="data"), make_mesh(4))
    want = float(loss_fn(params, batch))
    _, _, metrics = step(params, step.init(params), batch)
    assert float(metrics["loss"]) == pytest.approx(want, rel=1e-5)
    assert metrics["skipped"] == 0
