"""rule="replay": AdamS where nothing waits, and no gradient lost. test_backends.py has the float64 reference."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, assert_close, long
from tests.scape_jax.side_by_side import (
    BLOCK,
    make_batches,
    make_params,
    make_step,
    one_program,
    run,
    worker_gradients,
)


def replay(density=0.1, **options):
    settings = dict(block_size=BLOCK, axis_name="data", rule="replay") | options
    return one_program(scape_jax.scape(0.01, density, **settings))


@long
def test_dense_is_adams(monkeypatch):
    """Where all is sent nothing waits."""
    monkeypatch.setenv("SCAPE_NATIVE", "0")  # the CPU kernel of adams rounds differently
    params, batches = make_params(), make_batches(2, 4)
    found = run(make_step(replay(1.0), 2), params, batches)
    wanted = run(make_step(scape_jax.adams(0.01, axis_name="data"), 2), params, batches)
    assert_bit_equal(found[-1][0], wanted[-1][0])


@long
def test_dense_with_adam_s_moment_is_adamw():
    params, batches = make_params(), make_batches(2, 4)
    found = run(make_step(replay(1.0, rule="replay_adam", weight_decay=0.1), 2), params, batches)
    wanted = run(make_step(scape_jax.adamw(0.01, weight_decay=0.1, axis_name="data"), 2), params, batches)
    assert_close(found[-1][0], wanted[-1][0], "params")


@long
def test_one_worker_with_every_entry_sent_takes_steps_of_adams():
    """The rule itself with tau = 1: one mask of all entries, used for good."""
    params, batches = make_params(), make_batches(1, 4)
    tx = replay(0.999, density_warmup_steps=0)  # rounds to all entries of a row
    found = run(make_step(tx, 1), params, batches)
    size = params["embedding/table"].size
    assert found[-1][1].age["embedding/table"].reshape(-1)[:size].max() == 0
    wanted = run(make_step(scape_jax.adams(0.01, axis_name="data"), 1), params, batches)
    assert_close(found[-1][0], wanted[-1][0], terms=100)


@long
def test_mass_is_conserved():
    """Each worker's residual is the sum of its gradients since an entry was last sent."""
    params, batches = make_params(), make_batches(2, 6)
    (_, state, _) = run(make_step(replay(), 2), params, batches)[-1]
    path = "embedding/table"
    waited = state.age[path].reshape(-1)[: params[path].size].reshape(params[path].shape)
    gradients = np.stack([[g[path] for g in worker_gradients(batch, 2)] for batch in batches])
    since = np.arange(6)[:, None, None, None] >= 6 - waited.astype(int)
    assert 1 < waited.max() < 6
    assert_close(state.h[path], 0.1 * np.sum(np.where(since, gradients, 0), 0), dtype=jnp.float32, terms=100)


def test_as_many_bytes_as_the_paper_s_rule():
    params = {"w": jax.ShapeDtypeStruct((4096, 4096), jnp.float32)}
    sent = [
        scape_jax.wire_bytes(params, num_workers=64, density=0.1, rule=r).total_bytes
        for r in ("paper", "replay")
    ]
    assert sent[1] == pytest.approx(sent[0], rel=1e-4)
