"""rule="replay": the owners' buffers against the float64 reference, AdamS where nothing waits, and bytes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_jax import reference
from tests.helpers import assert_bit_equal, assert_close, long
from tests.quick_compile import quickest_compile  # noqa: F401
from tests.scape_jax.side_by_side import (
    BLOCK,
    assert_near_ties,
    make_batches,
    make_params,
    make_step,
    next_mask,
    one_program,
    run,
    worker_gradients,
)

STEPS = 12


def replay(density=0.1, **options):
    settings = dict(block_size=BLOCK, axis_name="data", rule="replay") | options
    return one_program(scape_jax.scape(0.01, density, **settings))


@long
@pytest.mark.parametrize(
    ("num_workers", "options"),
    [
        (1, dict(selection="leaf", bias_correction="none", clip_norm=None)),
        (8, dict(rule="replay_adam", b2=0.99, weight_decay=0.1)),
    ],
)
def test_equals_the_reference(num_workers, options):
    """Parameters, moments of all entries, waiting times and masks, up to ties of the scores."""
    names = {"clip_norm": 1.0} | {k: v for k, v in options.items() if k != "rule"}
    settings = reference.Settings(num_workers, 0.01, 0.1, block_size=BLOCK, **names)
    params, batches = make_params(), make_batches(num_workers, STEPS)
    ref = reference.Replay(params, settings, adam=options.get("rule") == "replay_adam")
    layout = {"density": 0.1, "selection": settings.selection}
    for batch, (found, state, metrics) in zip(
        batches, run(make_step(replay(**options), num_workers), params, batches), strict=True
    ):
        ref.step(worker_gradients(batch, num_workers))
        assert_close(found, ref.params, "params", dtype=jnp.float32)
        assert_close(metrics["grad_norm"], np.float64(ref.grad_norm), dtype=jnp.float32)
        chosen = next_mask(state, params, num_workers, **layout)
        for path, mask in chosen.items():
            if state.moment[path] is None:
                continue
            owned = lambda part: part.reshape(-1)[: mask.size].reshape(mask.shape)  # noqa: E731, B023
            assert_close(owned(state.moment[path]), ref.m[path], "params", dtype=jnp.float32)
            if state.second is not None:
                assert_close(owned(state.second[path]), ref.v[path], "params", dtype=jnp.float32)
            np.testing.assert_array_equal(owned(state.age[path]), ref.waited[path])
            if not np.array_equal(mask, ref.mask[path]):
                assert_near_ties(mask, ref.mask[path], [score[path] for score in ref.scores], settings)
        ref.mask = chosen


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


@long
@pytest.mark.parametrize("options", [{}, dict(payload_dtype=jnp.bfloat16, codec="index")])
def test_closed_form_of_the_bytes_equals_the_jaxpr(options):
    tx = scape_jax.scape(1e-3, 0.1, block_size=BLOCK, axis_name="data", rule="replay", **options)
    step = make_step(tx, 8)
    step.init(make_params())
    found, closed = step.collective_bytes(tx.final_level), step.wire_bytes()
    for kind in ("reduce_scatter", "all_reduce", "all_gather"):
        assert found[kind] == getattr(closed, f"{kind}_operand"), kind


def test_as_many_bytes_as_the_paper_s_rule():
    params = {"w": jax.ShapeDtypeStruct((4096, 4096), jnp.float32)}
    sent = [
        scape_jax.wire_bytes(params, num_workers=64, density=0.1, rule=r).total_bytes
        for r in ("paper", "replay")
    ]
    assert sent[1] == pytest.approx(sent[0], rel=1e-4)
