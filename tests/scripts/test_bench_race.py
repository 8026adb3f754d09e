"""scripts/bench/race.py: its tuning, its estimates of the time, and both sides on real links."""

import ast
import importlib.util
import json
import math
import pathlib
import shutil
import sys
from dataclasses import replace

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.data.corpus import prepare_stdlib
from scripts.bench import race
from scripts.bench._lib import journal
from scripts.bench._lib.processes import ROOT
from scripts.bench._lib.study import Study
from scripts.bench._race import report
from scripts.bench._race.contestants import CONTESTANTS, DENSE, SCAPE, Run
from scripts.bench._race.track import ROUND_TRIP_SECS, Track, steady_lines
from scripts.bench.update_docs import RESULTS
from tests.scape_gasloc.launch.test_links import namespaces_or_skip

BASE = Run(DENSE, 1.0, 3000, 0.002)


def by_a_law(run):
    """SCAPE needs twice the steps, and a lower rate than the others."""
    is_scape = run.contestant.startswith(SCAPE)
    loss = (
        9
        - 0.5 * math.log(run.steps / (1 + is_scape))
        + abs(math.log2(run.rate / (0.0005 if is_scape else 0.004)))
    )
    sent = run.steps * (100 if is_scape else 1000)
    return {"loss": loss, "bytes": sent, "curve": [(sent / 2, loss + 1), (sent, loss)]}


def test_each_method_gets_its_best_rate_and_its_variants_take_that(tmp_path):
    study, settings = Study(tmp_path / "runs.jsonl", by_a_law), race.Settings(tmp_path)
    race.train_all(settings, study)
    race.main(settings)
    rows = {row["method"]: row for row in json.loads((tmp_path / "tables.json").read_text())["race"]}
    assert list(rows) == list(CONTESTANTS)
    assert rows[SCAPE]["learning rate"] == "0.00025, **0.0005**, 0.001, 0.002, 0.004, 0.008"
    assert [rows["SCAPE, density 1/128"][x] for x in ("learning rate", "bytes", "loss")] == [
        "0.0005",
        "1/10",
        "+0.347",
    ]
    assert rows["torchft's DiLoCo, bfloat16"]["learning rate"] == "0.004"


def test_the_time_counts_the_further_steps_and_what_a_warm_up_sends(tmp_path):
    study = Study(tmp_path / "runs.jsonl", by_a_law)
    timings = Study(tmp_path / "timings.jsonl", lambda run: {"step_secs": 0.1, "bytes": 50})
    scape, dense = replace(BASE, contestant=SCAPE, rate=0.0005), replace(BASE, rate=0.004)
    assert report.secs_to_loss(study, timings, scape, dense, 2) == pytest.approx(600 + 3000 * 50 * 8 / 2e6)


def test_the_clock_leaves_out_compilation():
    paces = {1: 99.0, 10: 2.0, 20: 0.5, 30: 0.25}
    records = [{"step": step, "tokens_per_sec": 2048 / secs} for step, secs in paces.items()]
    assert steady_lines(records) == [(10, 5.0), (10, 2.5)]


@pytest.mark.parametrize(
    ("settings", "said"),
    [({"size": 2}, "must be among"), ({"steps": 30}, "multiple of 50"), ({}, "Give --text")],
)
def test_invalid_settings_are_refused(tmp_path, settings, said):
    with pytest.raises(ValueError, match=said):
        race.main(race.Settings(tmp_path, **settings))


def test_all_contestants_have_one_model_batch_and_schedule():
    configs = [pretrain.parse(replace(BASE, contestant=name).flags().split())[0] for name in CONTESTANTS]
    assert (
        len({(x.model, x.data, x.schedule, x.mesh.workers, x.optimizer.embedding_factor) for x in configs})
        == 1
    )


@pytest.mark.parametrize("name", ["_race/torch_worker", "_race/torch_llama", "_lib/interface"])
def test_the_rivals_run_on_the_newest_python_for_which_torchft_has_wheels(name):
    tree = ast.parse((ROOT / f"scripts/bench/{name}.py").read_text(), feature_version=(3, 13))
    ours = {
        x.module
        for x in ast.walk(tree)
        if isinstance(x, ast.ImportFrom) and (ROOT / x.module.split(".")[0]).exists()
    }
    assert ours <= {"scripts.bench._race.torch_llama", "scripts.bench._lib.interface"}


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
def test_both_sides_train_the_same_model_with_the_same_optimizer():
    namespaces_or_skip().close()
    track = Track(prepare_stdlib().train.path.parent, pathlib.Path(sys.executable), compiled=False)
    theirs = Run("PyTorch's DDP, bfloat16", 0.1, 50, 0.002)
    assert track.train(replace(theirs, contestant=DENSE))["loss"] == pytest.approx(
        track.train(theirs)["loss"], abs=5e-3
    )
    assert track.time(replace(theirs, mbit=100))["step_secs"] > ROUND_TRIP_SECS


def test_the_stored_table_follows_from_the_stored_runs(tmp_path):
    stored = RESULTS / "race"
    for path in stored.glob("*.jsonl"):
        shutil.copy(path, tmp_path)
    race.main(race.Settings(tmp_path))
    assert (tmp_path / "tables.json").read_text() == (stored / "tables.json").read_text()
    assert all(math.isfinite(run["loss"]) for run in journal.read(stored / "runs.jsonl"))
