"""Exact identities: hand-checked AdamS values, properties of SCAPE's masks and buffers, and W workers against one."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, assert_close
from tests.pallas_kernels.reference_numpy import numpy_unpack
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import (
    BLOCK,
    make_batches,
    make_params,
    make_step,
    mask_in_use,
    one_program,
    run,
    state_of,
)

ETA, LAM = 0.01, 0.1
FEW = {"bias": (3,), "w": (2, 33)}


def scape(density: float = 0.1, **options: Any) -> optax.GradientTransformationExtraArgs:
    return scape_jax.scape(
        ETA,
        density,
        **{"axis_name": "data", "block_size": BLOCK, "clip_norm": None, "density_warmup_steps": 0} | options,
    )


def scape_states(records: list) -> list[scape_jax.ScaleByScapeState]:
    return [state_of(state, scape_jax.ScaleByScapeState) for _, state, _ in records]


HAND_CHECKED = [
    ("none", 0.95, {1: ".447", 2: ".779", 5: "1.016"}),
    ("both", 0.95, {1: "1.0", 2: "1.280", 5: "1.180", 50: ".966"}),
    ("momentum", 0.95, {1: "4.47"}),
    ("none", 0.999, {1: "3.16"}),
    ("both", 0.999, {1: "1.0"}),
    ("momentum", 0.999, {1: "31.6"}),
]


@pytest.mark.parametrize(("bias_correction", "b2", "values"), HAND_CHECKED)
def test_adams_matches_hand_calculation(bias_correction: str, b2: float, values: dict[int, str]) -> None:
    """u_t of a constant unit gradient, b1 = .9, eps = 0, to the digits that were worked out by hand."""
    tx = scape_jax.scale_by_adams(b1=0.9, b2=b2, eps=0.0, bias_correction=bias_correction)
    settings = reference.Settings(b2=b2, eps=0.0, bias_correction=bias_correction)
    state, update, m = tx.init(jnp.zeros(())), jax.jit(tx.update), np.zeros(())
    for t in range(1, max(values) + 1):
        u, state = update(jnp.ones(()), state)
        m_prev, m = m, 0.9 * m + 0.1
        if t in values:
            digits = len(values[t].split(".")[1])
            assert round(float(u), digits) == float(values[t])
            by_reference = reference.adams(m_prev, m, np.ones(()), t, settings)
            assert round(float(by_reference), digits) == float(values[t])


@pytest.mark.parametrize(("clip_order", "value"), [("before", 0.447), ("paper", 4.472)])
def test_clipping_after_m_makes_the_step_larger(clip_order: str, value: float) -> None:
    """Clip factor 0.1: u is .447 where the clipped gradient enters both m and v, 4.47 by the listing."""
    tx = scape_jax.scale_by_scape(
        0.1, rule="paper", bias_correction="none", clip_norm=1.0, clip_order=clip_order
    )
    updates, state = tx.update({"w": jnp.full((1,), 10.0)}, tx.init({"w": jnp.zeros(1)}))
    assert round(float(updates["w"][0]), 3) == value
    assert_close(state.stats.clip_factor, jnp.float32(0.1))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("num_workers", "block_size", "codec"),
    [(8, BLOCK, "index"), (1, BLOCK, "bitmap"), (2, "leaf", "bitmap"), (5, "leaf", "index")],
)
def test_union_is_exact_and_ties_go_to_the_lower_index(num_workers: int, block_size: Any, codec: str) -> None:
    """With equal scores the masks can be written down: first the lowest k of each row, then the next k.

    In steps 1 and 2 all entries are alike; in step 3 those that waited hold .1 + .19, the rest .9 * .19 + .1.
    """
    size = 54 * 77
    params, ones = {"w": np.zeros((54, 77), np.float32)}, {"w": np.ones((num_workers, 54, 77), np.float32)}
    row = BLOCK if block_size == BLOCK else {2: 2080, 5: 832}[num_workers]
    tx = one_program(scape(0.1, rule="paper", block_size=block_size, codec=codec))
    records = run(make_step(tx, num_workers), params, [ones] * 4)
    masks = [mask_in_use(state, params)["w"].reshape(-1) for state in scape_states(records)]
    want = np.zeros((2, size), bool)
    for start in range(0, size, row):
        k = max(1, int(0.1 * min(row, size - start) + 0.5))
        want[0, start : start + k] = True
        want[1, start + k : start + 2 * k] = True
    assert masks[0].all()
    for mask, rows in ((masks[1], want[0]), (masks[2], want[0]), (masks[3], want[1])):
        np.testing.assert_array_equal(mask, rows)
    for state in scape_states(records):
        assert not numpy_unpack(state.mask["w"], 4160)[size:].any(), "pad bits must be zero"


def test_density_1_is_dense_adams() -> None:
    params, batches = make_params(shapes=FEW), make_batches(8, 5, shapes=FEW)
    sparse = run(make_step(scape(1.0, weight_decay=LAM), 8), params, batches)
    dense = run(
        make_step(scape_jax.adams(ETA, weight_decay=LAM, clip_norm=None, axis_name="data"), 8),
        params,
        batches,
    )
    for (p, _, _), (q, _, _) in zip(sparse, dense, strict=True):
        assert_close(p, q)


def eager_steps(tx: Any, batches: list[dict]) -> list[dict]:
    """Parameters after each step, one operation at a time: under jit XLA contracts products with sums."""
    params = {path: jnp.asarray(p) for path, p in make_params(shapes=FEW).items()}
    state, out = tx.init(params), []
    for batch in batches:
        updates, state = tx.update({path: jnp.asarray(x[0]) for path, x in batch.items()}, state, params)
        params = optax.apply_updates(params, updates)
        out.append(params)
    return out


@pytest.mark.long
@pytest.mark.parametrize("clip_norm", [None, 1.0])
def test_one_worker_with_density_1_is_adams_bit_for_bit(clip_norm: float | None) -> None:
    """Also without an axis."""
    batches = make_batches(1, 4, shapes=FEW)
    ours = eager_steps(scape_jax.scape(ETA, 1.0, clip_norm=clip_norm), batches)
    theirs = eager_steps(scape_jax.adams(ETA, clip_norm=clip_norm), batches)
    for p, q in zip(ours, theirs, strict=True):
        assert_bit_equal(p, q)


@pytest.mark.long
def test_one_worker_sends_nothing_at_any_density() -> None:
    step = make_step(scape(0.1, density_warmup_steps=5), 1)
    step.init(make_params())
    assert step.collective_bytes()["num_all_reduce"] == step.collective_bytes()["num_all_gather"] == 0


@pytest.mark.parametrize(("num_workers", "accumulate"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("make", [scape_jax.adams, scape_jax.scape])
def test_clipping_acts_once_on_the_average(make: Any, num_workers: int, accumulate: int) -> None:
    """[2, 0] and [0, 2] give [.70711, .70711], not [.5, .5] (each part clipped) nor [.447, .894].

    With b1 = b2 = 0 and eps = 1 the update of AdamS is g / (|g| + 1), so the gradient can be read from it.
    """
    tx = make(1.0, b1=0.0, b2=0.0, eps=1.0, bias_correction="none", clip_norm=1.0, axis_name="data")
    params, batch = {"w": np.zeros(2, np.float32)}, {"w": np.array([[2, 0], [0, 2]], np.float32)}
    ((after, _, metrics),) = run(make_step(tx, num_workers, accumulate), params, [batch])
    used = -after["w"] / (1 + after["w"])
    assert_close(used, np.full(2, np.sqrt(0.5), np.float32), terms=4)
    assert_close(metrics["grad_norm"], np.sqrt(np.float32(2)))
    assert_close(metrics["clip_factor"], np.sqrt(np.float32(0.5)))


@pytest.mark.sampled
@pytest.mark.parametrize("clip_norm", [1.0, None, 1e-30])
def test_zero_gradients_give_no_nan(clip_norm: float | None) -> None:
    """0 / 0 of the clip factor, and of the normaliser, must not arise."""
    params = {"w": np.ones((2, 64), np.float32)}
    tx = one_program(scape(clip_norm=clip_norm))
    records = run(make_step(tx, 1), params, [{"w": np.zeros((1, 2, 64), np.float32)}] * 3)
    assert_bit_equal(records[-1][0], params)
    assert float(records[-1][2]["clip_factor"]) == 1.0
    assert int(records[-1][2]["skipped"]) == 0
