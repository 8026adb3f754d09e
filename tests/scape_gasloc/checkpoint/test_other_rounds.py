"""Uneven workers share one schedule, and a run resumes with other local steps or another payload."""

import contextlib

import jax
import numpy as np
import pytest

from gasloc_jax.swarm._access import free_address
from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.config._outer_optimizer import growth_warning
from scape_gasloc.train import build, restore, save, start
from tests.helpers import assert_bit_equal, long
from tests.scape_gasloc.checkpoint.test_resume_matrix import ISLANDS, ROUNDS, three_leaves
from tests.scape_gasloc.runs_for_tests import advance, tiny, write_corpus

__all__ = ["three_leaves"]
DTYPE, DENSITY, STEPS = "outer.payload_dtype", "outer.payload_density", "outer.local_steps"
ENDS_AT_8 = {"outer.name": "local_sgd", "schedule.end_step": 8, "schedule.end_learning_rate": 0.0}


@pytest.fixture
def runs(tmp_path):
    """Starts a run with some settings, or saves a (setup, state) and resumes it with them."""
    base = tiny(write_corpus(tmp_path), **ROUNDS | {"mesh.worker": 2, "run.steps": 40})
    with contextlib.ExitStack() as stack:

        def run(changes, *earlier):
            setup = build(settings.update(earlier[0].config if earlier else base, changes))
            if earlier:
                with Checkpoints(tmp_path) as checkpoints:
                    save(*earlier, checkpoints)
                earlier[1].method.leave()
            with Checkpoints(tmp_path) as checkpoints:
                state = restore(setup, checkpoints) if earlier else start(setup)
            stack.enter_context(state.loader)
            stack.callback(state.method.leave)
            state.method.enter(state.params, state.opt_state, print, lambda: None)
            return setup, state

        yield run


def test_the_library_does_not_repeat_the_trainers_warning(runs, recwarn):
    setup, _ = runs({"outer.learning_rate": 1.43})
    assert growth_warning(setup.config) and not recwarn


def moves(setup, state):
    before = np.array(state.params["embed"])
    advance(setup, state, 4)
    return np.any(before != np.asarray(state.params["embed"]))


@pytest.mark.sampled
@pytest.mark.parametrize("resumed_with", [None, {}, {STEPS: 4}])
def test_a_slow_worker_ends_the_schedule_with_the_others(runs, resumed_with):
    setup, state = runs(ENDS_AT_8 | {STEPS: [4, 1]})
    assert moves(setup, state)
    if resumed_with is not None:
        setup, state = runs(resumed_with, setup, state)
    assert moves(setup, state) and not moves(setup, state)
    assert state.opt_state.steps.tolist() == [12, 9 if resumed_with else 3]


@long
def test_adapted_workers_that_all_lag_follow_and_log_the_runs_step(runs):
    setup, state = runs(ENDS_AT_8 | {STEPS: 4, "outer.adapt": True})
    method = state.method
    method._pace.local_steps = [2, 1]
    assert [moves(setup, state) for _ in range(3)] == [True, True, False]
    batch = method.read(state.loader, method.steps_ahead(12))
    assert (
        method.collect([method.advance(state.params, state.opt_state, batch, 4)[2]]).records()[0]["updates"]
        == 16
    )


@long
@pytest.mark.parametrize(
    ("before", "now", "is_kept"),
    [
        ({}, {DTYPE: "int8"}, False),
        ({DTYPE: "int8"}, {DTYPE: "float32"}, False),
        ({DTYPE: "int8"}, {DENSITY: 0.1, "mesh.worker": 4}, False),
        ({DTYPE: "int8"}, {DTYPE: "int4", "mesh.worker": 4}, False),
        ({DTYPE: "int4"}, {DTYPE: "int8"}, False),
        ({DENSITY: 0.2}, {DENSITY: 0.1}, True),
        ({**ISLANDS, "outer.name": "diloco", "outer.fragments": 2, DTYPE: "int8"}, {DTYPE: "bfloat16"}, True),
    ],
)
def test_another_payload_changes_only_the_residual(runs, before, now, is_kept):
    setup, state = runs(before)
    advance(setup, state, 4)
    old = jax.device_get(state.opt_state._replace(params=state.params))
    setup, state = runs(now | {STEPS: 3}, setup, state)
    new = jax.tree.map(lambda x: np.array(x)[:2], state.opt_state._replace(params=state.params))
    assert_bit_equal(*(x._replace(outer=x.outer._replace(residual=None)) for x in (new, old)))
    if is_kept:
        kept, saved = (x.outer.residual[0].reshape(2 * setup.config.outer.fragments, -1) for x in (new, old))
        assert kept.any()
        assert_bit_equal(kept, saved[:, : kept.shape[1]])
    else:
        assert not any(x.any() for x in new.outer.residual or ())
    assert np.isfinite(advance(setup, state, 3)).all() and set(state.opt_state.steps.tolist()) == {7}


@long
def test_workers_agree_again_when_the_complete_graph_leaves_spice(runs):
    setup, state = runs({"outer.topology": "complete", DENSITY: 0.1})
    advance(setup, state, 2)
    setup, state = runs({DENSITY: 1.0}, setup, state)
    advance(setup, state, 2)
    assert_bit_equal(*np.asarray(state.params["embed"]))


@long
@pytest.mark.parametrize(("length", "round"), [(4, 2), (10, 1)])
def test_a_members_step_is_its_round_times_the_new_local_steps(runs, length, round):
    """A member that joins later derives its step from that."""
    setup, state = runs({"mesh.worker": 1, "swarm.join": str(free_address())})
    advance(setup, state, 6)
    setup, state = runs({STEPS: length, DTYPE: "int8"}, setup, state)
    advance(setup, state, 1)
    assert (setup.step.swarm.round, state.step) == (round, round * length)
    assert state.opt_state.steps.tolist() == [state.step]
