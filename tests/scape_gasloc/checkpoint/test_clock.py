"""A clock that is set back harms nothing: steps, not times, say what is newest."""

import itertools
import os
import shutil
import time

import pytest

from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.report import metrics
from scape_gasloc.train import build
from tests import helpers
from tests.helpers import long
from tests.scape_gasloc.checkpoint.test_checkpoint import make_state, save
from tests.scape_gasloc.runs_for_tests import tiny, train_in, write_corpus

HOUR, DAY = 3600, 24 * 3600


@pytest.fixture
def backwards(monkeypatch):
    """Every look at the clock finds it an hour earlier."""
    began, looks = time.time_ns(), itertools.count()
    now = lambda: began - next(looks) * HOUR * 10**9  # noqa: E731
    monkeypatch.setattr(time, "time_ns", now)
    monkeypatch.setattr(time, "time", lambda: now() / 1e9)
    return looks


def touch(folder, secs):
    for path in (folder, *folder.rglob("*")):
        os.utime(path, (secs, secs))


def steps_in(folder):
    return sorted(int(path.name) for path in (folder / "checkpoints").iterdir())


@long
def test_run_resumes_after_the_clock_is_set_back(backwards, tmp_path):
    changes = {"run.steps": 10, "checkpoint.every": 2, "checkpoint.keep": 3, "mesh.data": 2}
    config = tiny(write_corpus(tmp_path), **changes, **{"optimizer.name": "adams"})
    setup, folder = build(config), tmp_path / "run"
    outcome, first, _ = train_in(setup, folder)
    assert outcome.exit_code == 0
    assert next(backwards) > 10, "the run must look at the clock"
    assert [r["step"] for r in first if "loss" in r] == list(range(1, 11))
    assert steps_in(folder) == [6, 8, 10]

    shutil.rmtree(folder / "checkpoints" / "10")  # as of a run that was killed just before
    (folder / "summary.json").unlink()
    for step, secs in ((6, DAY), (8, -DAY)):
        touch(folder / "checkpoints" / str(step), os.stat(folder).st_mtime + secs)
    outcome, again, told = train_in(setup, folder, resume=True)
    assert (outcome.exit_code, outcome.step) == (0, 10) and "resuming from step 8" in told
    assert steps_in(folder) == [6, 8, 10]
    assert [r["step"] for r in again] == [r["step"] for r in first]
    for key in ("loss", "validation_loss", "bytes_sent_total"):
        assert metrics.series(again, key) == metrics.series(first, key)
    assert all(r["tokens_per_sec"] > 0 for r in again if "loss" in r)


def test_damaged_checkpoints_with_one_timestamp_are_both_kept(monkeypatch, tmp_path):
    """An hour that comes twice: the second checkpoint of a step does not take the place of the first."""
    monkeypatch.setattr(time, "time_ns", lambda: 10**18)
    for seed in (1, 2):
        save(tmp_path, 5, *make_state(helpers.make_mesh(2), seed=seed))
        with Checkpoints(tmp_path) as checkpoints:
            checkpoints.set_aside(after=4)
            assert not checkpoints.steps
    assert len(list((tmp_path / "damaged").iterdir())) == 2
