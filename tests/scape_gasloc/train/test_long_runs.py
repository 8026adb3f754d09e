"""Runs that are extended, lack their log, or have taken ten million steps report the right results."""

import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.commands import compare
from scape_gasloc.config import update
from scape_gasloc.evaluate import trained
from scape_gasloc.report import read_run
from scape_gasloc.train import _state, _train, build
from scape_gasloc.train._state import _make_loader
from tests.helpers import assert_bit_equal
from tests.scape_gasloc.runs_for_tests import tiny, train_in

STEPS = {"optimizer.name": "adamw", "mesh.data": 2, "model.n_layers": 1, "model.vocab_size": 257}
ROUNDS = STEPS | {"outer.name": "gasloc", "mesh.worker": 2, "mesh.data": 1, "outer.local_steps": (2, 1)}


@pytest.fixture(scope="module")
def finished_run(byte_corpus, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    config = update(tiny(byte_corpus), ROUNDS | {"run.steps": 4, "checkpoint.every": 2})
    train_in(build(config), folder)
    return folder


@pytest.fixture
def run(finished_run, tmp_path):
    return shutil.copytree(finished_run, tmp_path / "run")


def resume(folder, steps):
    config = update(runs.load_config(folder), {"run.steps": steps})
    return train_in(build(config), folder, resume=True)[0]


@pytest.mark.long
def test_an_extended_run_never_reports_its_old_summary(run, monkeypatch):
    old = (run / "summary.json").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(_train, "_write_results", lambda *_: None)  # as if it were killed
        resume(run, 6)
    assert not (run / "summary.json").exists() and not (run / "report.html").exists()
    (run / "summary.json").write_bytes(old)  # as earlier versions left it
    assert not read_run(run).summary
    assert resume(run, 6).summary["steps"] == 6


@pytest.mark.long
@pytest.mark.parametrize("lines", [0, 1])
def test_a_host_without_the_last_steps_in_its_log_gives_a_summary(lines, run, tmp_path):
    expected, log = read_run(run).summary, run / "metrics.jsonl"
    (run / "summary.json").unlink()
    log.write_text("".join(log.read_text().splitlines(keepends=True)[:lines]))
    summary = resume(run, 4).summary
    assert summary["validation_loss"] == expected["validation_loss"] and summary["train_loss"] is None
    assert compare.main([str(run), "--out", str(tmp_path / "plot.png")]) == 0


@pytest.mark.long
def test_any_kept_checkpoint_loads_and_no_other_stands_in_for_it(run):
    earlier = trained.load(run / "checkpoints/2")
    with pytest.raises(ValueError, match=r"no checkpoint of step 3 .* \[2, 4\]"):
        trained.load(run / "checkpoints/3")
    (run / "checkpoints/4/params/manifest.ocdbt").write_bytes(b"")
    with pytest.raises(ValueError, match="step 4 is damaged"):
        trained.load(run / "checkpoints/4")
    assert_bit_equal(earlier.params, trained.load(run).params)


@pytest.mark.long
@pytest.mark.parametrize("changes", [STEPS, ROUNDS], ids=["steps", "rounds"])
def test_counters_schedule_and_data_are_exact_at_step_ten_million(changes, byte_corpus, tmp_path):
    start, sent = 10**7, 1e15
    schedule = {"name": "wsd", "decay_fraction": 4 / start, "learning_rate": 4e-3, "end_learning_rate": 0.0}
    # The number of sequences read so far exceeds 2^32.
    more = {"run.steps": start + 4, "run.folder": str(tmp_path), "data.global_batch": 512, "data.length": 4}
    setup = build(update(tiny(byte_corpus), changes | more | {"schedule": schedule}))
    state = _state.start(setup)
    state.step, state.totals["bytes_sent"] = start, sent
    is_counter = lambda path: jax.tree_util.keystr(path).endswith((".count", ".steps", ".round"))  # noqa: E731
    state.opt_state = jax.tree.map_with_path(
        lambda path, x: jnp.full_like(x, start) if is_counter(path) else x, state.opt_state
    )
    with state.loader as loader, Checkpoints(runs.new_folder(setup.config)) as checkpoints:
        loader.set_state(loader.get_state() | {"step": start})
        _state.save(setup, state, checkpoints)
    summary = resume(tmp_path, start + 4).summary
    rates = {x["step"] - start: x["lr"] for x in read_run(tmp_path).records if "lr" in x}
    assert (rates[2], rates[4]) == pytest.approx((2e-3, 0.0), abs=1e-9)
    assert summary["bytes_sent_total"] - sent == 4 * summary["bytes_per_step"] and not summary["skipped"]
    with Checkpoints(tmp_path) as checkpoints:
        assert checkpoints.read_meta()["data"]["step"] == start + 4


def test_a_new_run_leaves_out_the_batches_that_it_is_told_to_skip(corpus):
    with (
        _make_loader(build(tiny(corpus))) as every,
        _make_loader(build(tiny(corpus, **{"data.skip_batches": 3}))) as later,
    ):
        np.testing.assert_array_equal(next(later)["tokens"], [next(every)["tokens"] for _ in range(4)][-1])
