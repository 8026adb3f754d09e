"""Rounds as a user drives them: one trace, state, metrics, numbers of steps, halves, non-finite workers; 4 workers."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import (
    loss_fn,
    make_batches,
    make_mesh,
    make_params,
    make_round,
    on_host,
)
from tests.helpers import assert_bit_equal, assert_close

WORKERS, MOST = 4, 3


def placed(round: gj.Round, seed: int) -> Any:
    return round.place(make_batches(WORKERS, MOST, seed=seed))


class Run(NamedTuple):
    round: gj.Round
    state: gj.RoundState  # after the last round, on the devices
    metrics: list[dict[str, Any]]  # on the host
    traces: list[int]  # how often the local step was traced, after each round
    donated: gj.RoundState


@functools.cache
def long_run() -> Run:
    """50 rounds: other graphs, other numbers of steps, parameters one of which is weakly typed."""
    count = []

    def counted(params, batch):
        count.append(1)
        return loss_fn(params, batch)

    step = gj.make_local_step(counted, optax.adamw(0.02))
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=16)
    round = gj.make_round(step, outer, make_mesh(WORKERS))
    state = donated = round.init({**make_params(), "scale": jnp.asarray(1.0)})
    metrics, traces = [], []
    for t in range(50):
        state, m = round(state, placed(round, t), [1 + (t + n) % MOST for n in range(WORKERS)])
        metrics.append(on_host(m))
        traces.append(len(count))
    return Run(round, state, metrics, traces, donated)


def test_one_compile_for_fifty_rounds():
    """A weak type, a moved state, a number of steps or a graph known to Python would trace again."""
    r = long_run()
    assert r.traces == [r.traces[0]] * 50
    # Its steps are uneven, and in one program a device would wait for the others of its process.
    assert {name: x._cache_size() for name, x in r.round._programs.items()} == {"local": 1, "exchange": 1}
    graphs = {r.round.worker.outer.pool(WORKERS).index(t) for t in range(50)}
    assert graphs == {0, 1, 2}, "the graph did not change, so this tested nothing"


def test_a_round_can_be_lowered_from_shapes():
    """And is the program that runs: it takes the state and gives it back in place."""
    round = make_round(gj.gasloc(axis_name="worker"), WORKERS, optax.adamw(0.02))
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), placed(round, 0)
    )
    state = round.abstract_state(make_params())
    memory = round.lower(state, shapes).compile().memory_analysis()
    kept = sum(x.size * x.dtype.itemsize // WORKERS for x in jax.tree.leaves(state))
    assert memory.argument_size_in_bytes > kept and memory.alias_size_in_bytes >= 0.9 * kept
    with pytest.raises(ValueError, match="4 workers"):
        round.lower(state, jax.tree.map(lambda x: jax.ShapeDtypeStruct((3, *x.shape[1:]), x.dtype), shapes))


def test_state_is_donated_and_keeps_types_and_places():
    r = long_run()
    assert all(x.is_deleted() for x in jax.tree.leaves(r.donated) if x.size > WORKERS)
    fresh = r.round.init({**make_params(), "scale": jnp.asarray(1.0)})
    abstract = r.round.abstract_state(make_params())
    for path, x in jax.tree_util.tree_flatten_with_path(r.state)[0]:
        assert not jax.typeof(x).weak_type and x.shape[0] == WORKERS, jax.tree_util.keystr(path)
        assert [s.data.shape for s in x.addressable_shards] == [(1, *x.shape[1:])] * WORKERS
    for a, b, c in zip(*map(jax.tree.leaves, (r.state, fresh, abstract)), strict=True):
        assert (a.shape, a.dtype) == (b.shape, b.dtype) == (c.shape, c.dtype)
        assert a.sharding.is_equivalent_to(b.sharding, a.ndim)
        assert a.sharding.is_equivalent_to(c.sharding, a.ndim)
    assert jax.tree.structure(r.state) == jax.tree.structure(fresh) == jax.tree.structure(abstract)


def test_nothing_moves_between_host_and_devices_once_steady():
    r = long_run()
    state = jax.tree.map(jnp.copy, r.state)
    steps = [2] * WORKERS
    state, _ = r.round(state, placed(r.round, 0), steps)
    batches = [placed(r.round, t) for t in range(2)]
    with jax.transfer_guard("disallow"):
        for batch in batches:
            state, _ = r.round(state, batch, steps)


def test_resume_continues_with_the_same_bits():
    """A state that went through host memory, in another Round: graph, residual and counts are all in it."""
    r = long_run()
    host = on_host(r.state)
    step = gj.make_local_step(loss_fn, optax.adamw(0.02))
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=16)
    other = gj.make_round(step, outer, make_mesh(WORKERS))
    shardings = jax.tree.map(lambda x: x.sharding, other.abstract_state(make_params()))
    restored = jax.device_put(host, shardings)
    going_on = jax.tree.map(jnp.copy, r.state)
    for t in range(50, 53):
        going_on, _ = r.round(going_on, placed(r.round, t), 2)
        restored, _ = other(restored, placed(other, t), 2)
    assert_bit_equal(on_host(restored), on_host(going_on))


def test_state_counts_rounds_and_steps():
    r = long_run()
    assert np.asarray(r.state.round).tolist() == [50] * WORKERS
    assert np.asarray(r.state.outer.round).tolist() == [50] * WORKERS
    taken = np.sum([m["local_steps"] for m in r.metrics], axis=0)
    assert np.asarray(r.state.steps).tolist() == taken.tolist()
    # The inner optimizer's own count, of which its schedules are functions.
    assert np.asarray(optax.tree.get(r.state.inner, "count")).tolist() == taken.tolist()
    assert r.metrics[0]["local_steps"].tolist() == [1, 2, 3, 1]


def test_halves_equal_the_round():
    """Local part and exchange as two programs, which a driver times apart: the same numbers."""
    round = make_round(gj.gasloc(axis_name="worker"), WORKERS, optax.sgd(0.1, momentum=0.5))
    state, other = round.init(make_params()), round.init(make_params())
    for t in range(3):
        batches = make_batches(WORKERS, MOST, seed=t)
        state, metrics = round(state, batches, np.array([3, 1, 2, 3]))
        other, local_metrics = round.local(other, jax.device_put(batches, round.batch_sharding), [3, 1, 2, 3])
        assert other.anchor is not None
        other = round.exchange(other)
        assert_close(on_host(local_metrics), on_host(metrics))
    assert_close(on_host(other), on_host(state))


def test_metrics_are_the_means_over_a_worker_s_own_steps():
    def step(params, state, batch):
        return params, state + 1, {"loss": jnp.sum(batch), "position": state.astype(jnp.float32)}

    round = gj.make_round(
        gj.LocalStep(lambda params: jnp.zeros((), jnp.int32), step),
        gj.gasloc(axis_name="worker"),
        make_mesh(2),
    )
    batches = np.arange(8, dtype=np.float32).reshape(2, 4)
    _, metrics = round(round.init({"w": jnp.ones(2)}), batches, [4, 2])
    assert np.asarray(metrics["loss"]).tolist() == [1.5, 4.5]
    assert np.asarray(metrics["position"]).tolist() == [1.5, 0.5]
    assert metrics["wire_bytes"] == 2 * 4


def test_round_accepts_nnx_state_none_and_empty_leaves():
    params = nnx.State({"w": nnx.Param(jnp.ones((2, 3))), "none": None, "empty": nnx.Param(jnp.ones((0, 3)))})
    loss = lambda params, batch: jnp.sum(params["w"][...] * batch)  # noqa: E731
    step = gj.make_local_step(loss, optax.adamw(0.1))
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=4)
    round = gj.make_round(step, outer, make_mesh(2))
    state, _ = round(round.init(params), np.ones((2, 2), np.float32), 2)
    mean = round.mean_params(state)
    assert isinstance(mean, nnx.State) and mean["empty"][...].shape == (0, 3)
    assert (np.asarray(mean["w"][...]) < 1).all()


@pytest.mark.long
def test_bfloat16_parameters_keep_their_dtype():
    params = jax.tree.map(lambda x: jnp.asarray(x, jnp.bfloat16), make_params())
    round = make_round(gj.gasloc(axis_name="worker"), 2, optax.adamw(0.02))
    with pytest.warns(UserWarning, match="'embedding' is bfloat16, .* rounded away.* in float32"):
        state = round.init(params)
    for t in range(2):
        state, _ = round(state, make_batches(2, 2, seed=t), 2)
    assert all(x.dtype == jnp.bfloat16 for x in jax.tree.leaves(state.params))


@pytest.mark.long
def test_round_finds_the_exchange_inside_optax_wrappers():
    """inject_hyperparams, chain, masked: the round finds the exchange inside and sees the rate change."""

    def one(outer):
        round = make_round(outer, 2, optax.sgd(0.1))
        state = round.init(make_params())
        for t in range(2):
            state, _ = round(state, make_batches(2, 2, seed=t), 2)
        return on_host(state.params), state

    plain_params, _ = one(gj.diloco(0.5, axis_name="worker"))
    injected = optax.inject_hyperparams(gj.diloco, static_args=gj.STATIC_ARGS)
    params, state = one(injected(0.5, axis_name="worker"))
    assert_close(params, plain_params)
    assert np.asarray(state.outer.hyperparams["learning_rate"]).tolist() == [0.5, 0.5]
    params, _ = one(optax.chain(optax.identity(), gj.diloco(0.5, axis_name="worker")))
    assert_close(params, plain_params)
    mask = {"embedding": True, "layers/bias": True, "layers/kernel": True, "scale": False}
    params, _ = one(optax.masked(gj.diloco(0.5, axis_name="worker"), mask))
    assert_close(params["embedding"], plain_params["embedding"])
    assert params["scale"][0] != params["scale"][1], "a masked leaf is never exchanged"
