"""Workers that come and go between two steps: the mean residual stays, masks go to their new owners, training goes on."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.codecs.bits import unpack
from tests.helpers import assert_bit_equal, assert_close, long
from tests.scape_jax import side_by_side
from tests.scape_jax.side_by_side import BLOCK, make_batches, make_params, next_mask, one_program

SHAPES = {"a": (12, 64), "short": (37, 19), "bias": (70,)}  # each sparse leaf costs a second to compile


@functools.cache
def scape(codec="bitmap", **options):
    options = {"rule": "paper", "block_size": BLOCK} | options
    return one_program(scape_jax.scape(1e-2, 0.1, axis_name="data", codec=codec, **options))


# Each step is traced once.
make_step = functools.cache(side_by_side.make_step)


def trained(tx, num_workers, steps=4):
    step = make_step(tx, num_workers)
    params = step.place(make_params(shapes=SHAPES))
    state = step.init(params)
    for batch in make_batches(24, steps, shapes=SHAPES):
        params, state, _ = step(params, state, batch)
    return jax.device_get((params, state))


def go_on(tx, num_workers, params, state, steps=2, seed=9):
    """The losses and the parameters after more steps on `num_workers`."""
    step = make_step(tx, num_workers)
    like = step.init(step.place(params))
    assert jax.tree.map(lambda x: (x.shape, x.dtype), like) == jax.tree.map(
        lambda x: (x.shape, x.dtype), state
    )
    params, state = (
        step.place(params),
        jax.tree.map(lambda x, new: jax.device_put(x, new.sharding), state, like),
    )
    losses = []
    for batch in make_batches(24, steps, seed, SHAPES):
        params, state, metrics = step(params, state, batch)
        losses.append(float(metrics["loss"]))
    return losses, jax.device_get(params), jax.device_get(state)


def residuals(state):
    """Leaf -> float64 (W, entries), zero on the mask; and the moments on it."""
    found = {}
    for name, h in state.h.items():
        mask = state.mask[name]
        flat = np.asarray(h, np.float64).reshape(len(h), -1)
        on = np.ones(flat.shape[1], bool) if mask is None else np.asarray(unpack(mask, flat.shape[1]))
        found[name] = np.where(on, 0, flat), np.where(on, flat, 0)
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(("before", "after", "codec"), [(4, 3, "bitmap"), (1, 2, "bitmap"), (2, 4, "index")])
def test_resizing_loses_no_residual(before, after, codec):
    tx = scape(codec)
    params, state = trained(tx, before)
    new = jax.device_get(scape_jax.resize_workers(state, after, block_size=BLOCK))
    for name, (old_e, old_m) in residuals(state).items():
        new_e, new_m = residuals(new)[name]
        assert new_e.shape[0] == after
        scale = np.abs(old_e).max()
        np.testing.assert_allclose(new_e.mean(0), old_e.mean(0), rtol=0, atol=1e-6 * scale)
        assert (new_m == old_m[:1]).all()  # the first moment is the same for all
        stay = min(before, after)
        if after >= before:
            np.testing.assert_array_equal(new_e[:stay], old_e[:stay])
    assert_bit_equal(next_mask(new, params, after), next_mask(state, params, before))
    losses, *_ = go_on(tx, after, params, new)
    assert np.isfinite(losses).all()


# Workers clip and quantize their own gradients, so only without that is a step independent of how the batch is divided.
ROTATING = {"rule": "compensated", "density_warmup_steps": 0, "clip_norm": None, "payload_dtype": "float32"}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("before", "after", "options"),
    [
        (3, 2, ROTATING),
        (2, 4, ROTATING | {"sharded": True}),
        (4, 2, {}),
        (4, 2, {"sharded": True, "weight_decay": 0.1}),
    ],
    ids=str,
)
def test_the_next_step_is_the_one_that_the_old_workers_would_have_taken(before, after, options):
    tx = scape(**options)
    params, state = trained(tx, before)
    assert_bit_equal(jax.device_get(scape_jax.resize_workers(state, before, block_size=BLOCK)), state)
    new = jax.device_get(scape_jax.resize_workers(state, after, block_size=BLOCK))
    assert_bit_equal(make_step(tx, after).weights(params, new), make_step(tx, before).weights(params, state))
    start = make_step(tx, before).weights(params, state)

    def next_step(num_workers, state):
        _, moved, state = go_on(tx, num_workers, params, state, steps=1)
        weights = make_step(tx, num_workers).weights(moved, state)
        if options.get("rule") != "compensated":
            return weights
        # Only the length of the step may differ, since it follows from the workers' agreement.
        directions = jax.tree.map(lambda x, y: np.sign(np.asarray(x) - np.asarray(y)), weights, start)
        return directions, jax.tree.map(lambda h: np.mean(np.asarray(h), 0), state.h)

    assert_close(next_step(after, new), next_step(before, state), "params")


@long
def test_nested_states_of_other_methods_are_resized():
    tx = optax.chain(scape_jax.topk_gradients(0.1, axis_name="data", block_size=BLOCK), optax.trace(0.9))
    _, state = trained(tx, 4)
    new = jax.device_get(scape_jax.resize_workers(state, 3))
    for before, after in zip(
        jax.tree.leaves(state[0].residual), jax.tree.leaves(new[0].residual), strict=True
    ):
        assert after.shape[0] == 3
        np.testing.assert_allclose(after.mean(0), before.mean(0), rtol=0, atol=1e-6 * np.abs(before).max())
    assert_bit_equal(new[1], state[1])
    dense = scape_jax.adams(1e-3, axis_name="data")
    _, state = trained(dense, 2, steps=1)
    assert_bit_equal(jax.device_get(scape_jax.resize_workers(state, 4)), state)


@long
def test_invalid_worker_counts_are_refused():
    with pytest.raises(ValueError, match="num_workers must be"):
        scape_jax.resize_workers((), 0)
    state = make_step(scape(block_size="leaf"), 2).init({"w": np.zeros((64, 64), np.float32)})
    with pytest.raises(ValueError, match="block_size='leaf' cannot be resized from 2 to 4"):
        scape_jax.resize_workers(state, 4, block_size="leaf")
    assert_bit_equal(jax.device_get(scape_jax.resize_workers(state, 2, block_size="leaf")), state)


@pytest.mark.parametrize("after", [1, 2, 3, 4, 7])
def test_resizing_keeps_the_mean(after):
    x = np.random.default_rng(0).standard_normal((4, 5)).astype(np.float32)
    found = np.asarray(resize_worker_axis(x, after))
    assert found.shape == (after, 5)
    np.testing.assert_allclose(found.mean(0), x.mean(0), rtol=0, atol=3e-7)
    assert resize_worker_axis(x.astype(jnp.bfloat16), after).dtype == jnp.bfloat16
