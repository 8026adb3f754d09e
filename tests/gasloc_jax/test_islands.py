"""Islands: SCAPE over `data` inside a worker, GASLoC over `worker` between them; and plain averaging inside."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec

import gasloc_jax as gj
import scape_jax
from tests.gasloc_jax.side_by_side import (
    loss_fn,
    make_batches,
    make_mesh,
    make_params,
    make_round,
    mesh_of,
    on_host,
)
from tests.helpers import assert_bit_equal, assert_close, long

SCAPE = {"density": 0.25, "block_size": 32, "clip_norm": 1.0}


def averaging(tx: Any) -> gj.LocalStep:
    """An inner step that averages gradients over the island by itself."""

    def step(params, state, batch):
        loss, grads = jax.value_and_grad(loss_fn)(params, batch)
        updates, state = tx.update(lax.pmean(grads, "data"), state, params)
        return optax.apply_updates(params, updates), state, {"loss": loss}

    return gj.LocalStep(tx.init, step)


def run(round: gj.Round, num_workers: int, rounds: int = 4, steps: Any = 3) -> gj.RoundState:
    state = round.init(make_params())
    for t in range(rounds):
        state, _ = round(state, make_batches(num_workers, 3, rows=4, seed=t), steps)
    return state


@long
def test_scape_inside_islands_matches_train_steps():
    """Worker axis 2, data axis 4, 5 rounds. By hand: each island is a TrainStep of its own on the same rows, and the
    exchange is done in NumPy."""
    outer = gj.gasloc(optax.sgd(1.0), axis_name="worker", island_axis="data")
    tx = scape_jax.scape(0.02, axis_name="data", **SCAPE)
    round = make_round(outer, 2, tx, island_size=4)
    state = round.init(make_params())

    islands = [mesh_of(data=4) for _ in range(2)]
    steps = [
        scape_jax.make_train_step(loss_fn, scape_jax.scape(0.02, axis_name="data", **SCAPE), m)
        for m in islands
    ]
    params = [make_params() for _ in range(2)]
    states = [step.init(p) for step, p in zip(steps, params, strict=True)]
    # Worker 0 takes 3 steps a round and worker 1 takes 2.
    for t in range(5):
        batches = make_batches(2, 3, rows=4, seed=t)
        state, metrics = round(state, batches, [3, 2])
        losses = []
        for n, count in enumerate((3, 2)):
            mine = []
            for i in range(count):
                batch = {k: x[n, i] for k, x in batches.items()}
                params[n], states[n], m = steps[n](params[n], states[n], batch)
                mine.append(float(m["loss"]))
            losses.append(np.mean(mine))
        mean = jax.tree.map(lambda a, b: (np.asarray(a) + np.asarray(b)) / 2, *params)
        params = [mean, mean]
        assert_close(jax.tree.map(lambda x: x[1], on_host(state.params)), mean, "params", terms=t + 1)
        np.testing.assert_allclose(metrics["loss"], losses, rtol=1e-4)
    # SCAPE's own buffers: one for each device of each island, and they differ.
    h = np.asarray(state.inner.h["embedding"])
    assert h.shape == (2, 4, 7, 3)
    kernel = state.inner.h["layers/kernel"]
    assert kernel.sharding.spec[:2] == PartitionSpec("worker", ("data",))[:2]
    assert [s.data.shape for s in kernel.addressable_shards] == [(1, 1, 3, 2, 5)] * 8


def masked_loss(params: Any, batch: Any) -> jax.Array:
    """Mean over rows that count; NaN where none does."""
    return jnp.sum(batch["mask"] * (batch["x"] @ params["w"] - 1) ** 2) / jnp.sum(batch["mask"])


masked_loss.batch_weight = lambda batch: jnp.sum(batch["mask"])  # type: ignore[attr-defined]


def test_targets_of_unequal_weight_count_alike_however_an_island_splits_them():
    """Worker 0 has a step with no target at all, and each device of an island of 2 one without any."""
    x = np.random.default_rng(0).standard_normal((2, 3, 4, 3)).astype(np.float32)
    mask = np.array([[[1, 0, 2, 1], [0, 0, 0, 0], [1, 1, 0, 0]], [[0, 0, 1, 1], [1, 1, 1, 1], [9, 9, 9, 9]]])
    batches, results = {"x": x, "mask": mask.astype(np.float32)}, []
    for size in (1, 2):
        tx = scape_jax.adams(0.1, axis_name="data" if size == 2 else None)
        step = gj.make_local_step(masked_loss, tx)
        round = gj.make_round(step, gj.gasloc(axis_name="worker"), make_mesh(2, size))
        state, metrics = round(round.init({"w": jnp.zeros(3)}), batches, [3, 2])
        results.append(on_host((state.params, metrics["loss"])))
        assert metrics["weight"].tolist() == [6, 6]
    assert_close(results[1], results[0], "params")
    assert np.isfinite(results[0][1]).all()


@long
def test_order_of_the_mesh_axes_does_not_matter():
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, island_axis="data")
    results = []
    for mesh in (mesh_of(worker=2, data=4), mesh_of(data=4, worker=2)):
        round = gj.make_round(averaging(optax.adamw(0.02)), outer, mesh)
        results.append(on_host(run(round, 2).params))
    assert_bit_equal(*results)


@long
def test_island_residuals_have_a_fragment_axis():
    """Each device's residual has an axis for fragments before its own: a resumed state must fit the same specs."""
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=8, island_axis="data")
    mesh = mesh_of(worker=2, data=2)
    round = gj.make_round(averaging(optax.adamw(0.02)), outer, mesh, fragments=3, delay=1)
    state = run(round, 2, rounds=6)
    (residual,) = state.outer.residual
    assert residual.shape[:3] == (2, 3, 2)
    assert [s.data.shape[:3] for s in residual.addressable_shards] == [(1, 3, 1)] * 4
    abstract = round.abstract_state(make_params())
    for a, b in zip(jax.tree.leaves(abstract), jax.tree.leaves(state), strict=True):
        assert a.shape == b.shape and a.sharding.is_equivalent_to(b.sharding, b.ndim)


def test_an_outer_optimizer_that_does_not_exchange_is_refused():
    hidden = optax.chain(gj.gasloc(axis_name=None))
    round = make_round(hidden, 2, optax.sgd(0.1))
    with pytest.raises(ValueError, match="does not exchange over the workers' axis 'worker'"):
        run(round, 2)


def test_rows_must_divide_over_an_island():
    round = gj.make_round(averaging(optax.sgd(0.1)), gj.gasloc(axis_name="worker"), gj.make_mesh(2, 4))
    with pytest.raises(ValueError, match="divisible by the devices of an island, 4, got 6 rows"):
        round(round.init(make_params()), make_batches(2, 3, rows=6), 3)
