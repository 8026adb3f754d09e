"""A run goes on with another number of workers: nothing is lost but what has no meaning for others (case 16)."""

import json
import shutil

import jax
import numpy as np
import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.train import build
from tests import helpers
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import restored, saved_state, tiny, train_in

ROUNDS = {
    "outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 4, "mesh.data": 1, "optimizer.name": "adams",
    "run.steps": 4,
}  # fmt: skip


@pytest.fixture(scope="module")
def four_workers(corpus, tmp_path_factory):
    """(configuration, setup, folder) of a run that nobody may change."""
    config, folder = tiny(corpus, run__steps=5), tmp_path_factory.mktemp("runs") / "run"
    setup, _, _ = run(config, folder)
    return config, setup, folder


def run(config, folder, *, resume=False):
    """(setup, records, what was printed)."""
    outcome, records, told = train_in(setup := build(config), folder, resume=resume)
    assert outcome.exit_code == 0
    return setup, records, told


def read_rows(folder):
    """Step -> the position of the data after it, as the checkpoints tell."""
    with Checkpoints(folder) as checkpoints:
        return {step: checkpoints.read_meta(step)["data"]["step"] for step in checkpoints.steps}


@long
def test_data_parallel_run_resumes_with_other_workers(four_workers, tmp_path):
    data, (before, setup, folder) = 2, four_workers
    shutil.copytree(folder, tmp_path / "run")
    old = saved_state(setup, tmp_path / "run", 5)
    after = settings.update(before, {"mesh.data": data, "run.steps": 8})
    state = restored(build(after), tmp_path / "run")
    helpers.assert_bit_equal(state.params, old.params)
    assert {x.sharding.mesh.devices.size for x in jax.tree.leaves(state.params)} == {data}
    _, records, told = run(after, tmp_path / "run", resume=True)
    assert f"of 1 x 4 workers, for 1 x {data}" in told and "--schedule.end_step 5" in told
    assert [r["step"] for r in records if "loss" in r] == list(range(1, 9))
    assert all(np.isfinite(r["loss"]) for r in records if "loss" in r)
    assert read_rows(tmp_path / "run") == {5: 5, 8: 8}  # no sequence twice, none left out
    assert json.loads((tmp_path / "run" / "config.json").read_text())["mesh"]["data"] == data
    # and back
    _, records, told = run(settings.update(before, {"run.steps": 10}), tmp_path / "run", resume=True)
    assert f"of 1 x {data} workers, for 1 x 4" in told and read_rows(tmp_path / "run")[10] == 10


@long
def test_run_in_rounds_resumes_with_other_workers(corpus, tmp_path):
    workers = 2
    before = tiny(corpus, **ROUNDS)
    setup, _, _ = run(before, tmp_path / "run")
    old = saved_state(setup, tmp_path / "run", 4)
    after = settings.update(
        before, {"mesh.worker": workers, "run.steps": 8, "outer.local_steps": [2] * workers}
    )
    state = restored(build(after), tmp_path / "run")
    mean = lambda tree: jax.tree.map(lambda x: np.asarray(x, np.float64).mean(0), jax.device_get(tree))  # noqa: E731
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=1e-6), mean(state.params), mean(old.params)
    )
    _, records, told = run(after, tmp_path / "run", resume=True)
    assert f"of 4 x 1 workers, for {workers} x 1" in told and read_rows(tmp_path / "run") == {4: 4, 8: 8}
    assert all(np.isfinite(r["loss"]) for r in records if "loss" in r)


@long
def test_the_pseudo_gradient_of_islands_that_leave_can_be_dropped(corpus, tmp_path):
    before = tiny(corpus, **ROUNDS)
    setup, _, _ = run(before, tmp_path / "run")
    old = saved_state(setup, tmp_path / "run", 4)
    after = settings.update(before, {"mesh.worker": 2, "outer.leaving_drift": "drop"})
    state = restored(build(after), tmp_path / "run")
    assert "workers that stay keep their own" in state.told
    helpers.assert_bit_equal(state.params, jax.tree.map(lambda x: x[:2], old.params))


@long
def test_run_resumes_with_another_island_size(corpus, tmp_path):
    """SCAPE over an island, GASLoC between them: both numbers change at once."""
    changes = ROUNDS | {
        "optimizer.name": "scape",
        "mesh.worker": 2,
        "mesh.data": 4,
    }
    before = tiny(corpus, **changes)
    run(before, tmp_path / "run")
    after = settings.update(before, {"mesh.worker": 4, "mesh.data": 2, "run.steps": 8})
    _, records, told = run(after, tmp_path / "run", resume=True)
    assert "of 2 x 4 workers, for 4 x 2" in told
    assert all(np.isfinite(r["loss"]) for r in records if "loss" in r)


@long
def test_another_model_is_still_refused(four_workers):
    before, _, folder = four_workers
    other = build(settings.update(before, {"mesh.data": 2, "model.n_layers": 3}))
    with pytest.raises(ValueError, match="nothing was loaded"):
        restored(other, folder)
    leaf = build(settings.update(before, {"mesh.data": 2, "optimizer.selection": "leaf"}))
    with pytest.raises(ValueError):
        restored(leaf, folder)
