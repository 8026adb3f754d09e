"""Bytes of optimizer state, counted from the state's own arrays on each device."""

from typing import Any

import jax
import numpy as np
import pytest

import scape_jax
from scape_jax.methods import METHODS
from tests.helpers import make_mesh
from tests.scape_jax.side_by_side import linear_loss, make_step

# 1 M parameters in whole blocks of 4096 for 8 workers, so that the formulas hold to the byte.
PARAMS = {"embedding": np.zeros((256, 1024), np.float32), "kernel": np.zeros((768, 1024), np.float32)}
P = 1024 * 1024
SCALARS = 4 + 4 * 4  # count; loss, gradient norm, clip factor, skipped


def state_bytes_per_device(tx: Any, num_workers: int) -> list[int]:
    state = scape_jax.make_train_step(linear_loss, tx, make_mesh(num_workers)).init(PARAMS)
    total: dict[Any, int] = {}
    for leaf in jax.tree.leaves(state):
        for shard in leaf.addressable_shards:
            total[shard.device] = total.get(shard.device, 0) + shard.data.nbytes
    assert len(total) == num_workers
    return list(total.values())


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (1, {"density": 0.01}),
        (8, {}),
        (8, dict(rule="paper", density_warmup_steps=100, codec="index")),
    ],
)
def test_scape_needs_5_bytes_a_parameter_or_4_as_published(workers: int, options: dict) -> None:
    """Besides, one bit for the mask in use, and the rows of the next mask that a worker selected."""
    ages_and_rotation = 0 if "rule" in options else P + 4
    expected = 4 * P + ages_and_rotation + P // 8 + P // 8 // workers + SCALARS
    assert (
        state_bytes_per_device(scape_jax.scape(1e-3, axis_name="data", **options), workers)
        == [expected] * workers
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("make", "bytes_each"),
    [
        (lambda: scape_jax.onebit(1e-3, axis_name="data"), 4 * (1 + 1 / 2)),
        (lambda: scape_jax.adams(1e-3, axis_name="data"), 4),
        (lambda: scape_jax.adamw(1e-3, axis_name="data"), 8),
        (lambda: scape_jax.topk(1e-3, 0.1, axis_name="data"), 12),
        (lambda: scape_jax.topk(1e-3, 0.1, optimizer="adams", axis_name="data"), 8),
        (lambda: scape_jax.demo(1e-3, axis_name="data"), 4),
        (lambda: scape_jax.sparseloco(1e-3, axis_name="data"), 12),
        (lambda: scape_jax.distributed_lion(1e-3, axis_name="data"), 4),
        (lambda: scape_jax.scape(1e-3, 1.0, axis_name="data"), 4),
    ],
    ids=["onebit", "adams", "adamw", "topk adamw", "topk adams", "demo", "sparseloco", "lion", "scape d=1"],
)
def test_baselines_have_the_expected_state_size(make: Any, bytes_each: int) -> None:
    for found in state_bytes_per_device(make(), 2):
        assert 0 < found - bytes_each * P <= SCALARS + 4


def test_dense_leaves_have_no_mask() -> None:
    """A leaf that the user names, and one below a block, cost 4 bytes a parameter and no bit more."""
    params = {"named": np.zeros((64, 4096), np.float32), "tiny": np.zeros((4, 4), np.float32)}
    state = scape_jax.scape(1e-3, 0.1, dense=lambda path: path == "named").init(params)
    assert sum(x.nbytes for x in jax.tree.leaves(state)) == 4 * (64 * 4096 + 16) + SCALARS + 4


@pytest.mark.long
def test_leaves_are_searched_together() -> None:
    """A search for each leaf made the step of a small model compile for half a minute longer."""

    def loops(count: int) -> int:
        params = {f"{i}": jax.ShapeDtypeStruct((64, 128), np.float32) for i in range(count)}
        tx = scape_jax.scape(1e-3, 0.1, rule="paper")
        state = jax.eval_shape(tx.init, params)
        return str(jax.make_jaxpr(tx.update)(params, state, params)).count(" while[")

    assert loops(8) == loops(2) > 0


def test_the_densities_of_the_warm_up_share_their_update() -> None:
    """An update for each of them took most of the time that SCAPE needed to start."""

    def roots(warm_up: int) -> int:
        params = {"w": jax.ShapeDtypeStruct((64, 128), np.float32)}
        tx = scape_jax.scape(1e-3, 0.01, density_warmup_steps=warm_up)
        return str(jax.make_jaxpr(tx.update)(params, jax.eval_shape(tx.init, params), params)).count(" sqrt ")

    assert roots(100) == roots(0) > 0


@pytest.mark.parametrize("make", [scape_jax.adamw, scape_jax.adams])
def test_a_step_that_may_be_skipped_copies_no_state(make: Any) -> None:
    """A copy of one moment would take 4 bytes a parameter."""
    tx, params = make(1e-3, weight_decay=0.1), {"w": jax.ShapeDtypeStruct((1024, 1024), np.float32)}
    step = jax.jit(lambda params, state, grads: tx.apply(grads, state, params), donate_argnums=(0, 1))
    lowered = step.lower(params, jax.eval_shape(tx.init, params), params)
    assert lowered.compile().memory_analysis().temp_size_in_bytes < 2 * P


def test_the_exchanges_of_scape_copy_no_state() -> None:
    """A copy of the moments in their loop would add 4 bytes a parameter to the gradients, the ages and the look-ahead."""
    step, leaf = make_step(scape_jax.scape(1e-3, axis_name="data"), 4), np.zeros((512, 512), np.float32)
    params, batch = [leaf] * 4, [np.stack([leaf] * 4)] * 4
    lowered = step.lower(step.abstract_params(params), step.abstract_state(params), batch)
    assert lowered.compile().memory_analysis().temp_size_in_bytes < 14 * P


@pytest.mark.parametrize("rule", ["compensated", "paper"])
@pytest.mark.parametrize("sharded", [False, True])
def test_scape_s_record_has_the_size_of_its_state(rule, sharded):
    record = METHODS["scape"].variant({"rule": rule, "sharded": sharded})
    measured = state_bytes_per_device(scape_jax.scape(0.1, axis_name="data", rule=rule, sharded=sharded), 4)
    # The record counts two whole packed masks, and the second is sharded or missing.
    assert measured[0] / P == pytest.approx(record.state_bytes + record.sharded_bytes / 4, abs=1 / 8)
