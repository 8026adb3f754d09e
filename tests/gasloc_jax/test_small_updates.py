"""Fine-tuning by gossip: int4 follows float32 in several kinds of rounds, and the coarser payloads say that they do not."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import make_mesh

ROUNDS, STEPS, RATE = 60, 4, 2e-5
draw = functools.partial(np.random.default_rng(0).standard_normal, dtype=np.float32)
START = {"a": 0.19 * draw((32, 64)), "b": 0.19 * draw((64, 32)), "frozen": draw((64, 64))}
GOAL = {name: w + 30 * RATE * draw(w.shape) for name, w in START.items()}
BATCHES, HELD_OUT = draw((ROUNDS, 5, STEPS, 32, 32)), draw((512, 32))
GASLOC = functools.partial(gj.gasloc, optax.sgd(0.8, 0.3, nesterov=True))


def loss_fn(params, x):
    ours, wanted = (jnp.tanh(x @ p["a"]) @ p["b"] for p in (params, GOAL))
    return jnp.mean((ours - wanted) ** 2)


def loss_left(params):
    params = jax.device_get(params)
    return float(loss_fn(params, HELD_OUT) / loss_fn(START, HELD_OUT))


def in_rounds(dtype, outer=GASLOC, graph=gj.random_pairs, workers=2, shared=False, rate=RATE, **options):
    """Returns the first worker's model."""
    outer = outer(topology=graph(), axis_name="worker", payload_dtype=dtype)
    mesh = gj.shared_mesh({"worker": workers}, jax.devices()[:1]) if shared else make_mesh(workers)
    run = gj.make_round(gj.make_local_step(loss_fn, optax.adam(rate)), outer, mesh, **options)
    state = run.init(START)
    for batch in BATCHES:
        state, _ = run(state, batch[:workers], STEPS)
    return run.worker_params(state, 0)


def in_own_step(dtype):
    tx = optax.adam(RATE)

    def dense_step(params, state, x):
        updates, state = tx.update(jax.grad(loss_fn)(params, x), state)
        return optax.apply_updates(params, updates), state

    with jax.set_mesh(jax.sharding.Mesh(jax.devices()[:2], ("data",))):
        step = gj.with_gossip(dense_step, GASLOC(axis_name="data", payload_dtype=dtype), local_steps=STEPS)
        params, state = step.init(START, tx.init(START))
        for x in BATCHES[:, :2].reshape(-1, 64, 32):
            params, state = step(params, state, x)
    return {name: np.asarray(params[name])[0] for name in START}


WAYS = {
    name: functools.partial(in_rounds, **options)
    for name, options in {
        "odd pairs": {"workers": 3},
        "directed": {"graph": gj.exponential, "workers": 5},
        "late fragments": {"fragments": 2, "delay": 1},
        "shared device": {"graph": gj.random_ring, "workers": 4, "shared": True},
        "noloco": {"outer": gj.noloco, "graph": gj.complete, "workers": 3},
    }.items()
} | {"own step": in_own_step}


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_int4_fine_tunes_like_float32(way):
    params = WAYS[way]("int4")
    assert loss_left(params) < loss_left(WAYS[way]("float32")) + 0.005 < 0.1
    np.testing.assert_array_equal(params["frozen"], START["frozen"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("way", "dtype"), [("own step", "int8"), ("late fragments", "bfloat16"), ("shared device", "int8")]
)
def test_coarse_payloads_warn_once_and_name_int4(way, dtype):
    with pytest.warns(UserWarning, match=f"quantization step of payload_dtype {dtype}.*Use int4") as caught:
        WAYS[way](dtype)
    assert len(caught) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{"graph": gj.complete}, {"rate": optax.piecewise_constant_schedule(RATE, {60: 2000})}]
)
def test_no_warning_for_pseudo_gradients_or_a_warm_up(options, recwarn):
    in_rounds("int8", **options)
    assert not recwarn
