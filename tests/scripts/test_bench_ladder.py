"""The ladder of sizes: its plan, its runs after a stop and beside the trainer's, and its committed tables."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest

from scape_gasloc import models
from scripts.bench import ladder
from scripts.bench._ladder import plan
from scripts.bench._ladder import run as ladder_run
from scripts.bench._ladder.results import Results, lowest
from scripts.bench._ladder.run import Run
from scripts.bench._lib import english, folder
from scripts.bench._lib.study import Study, finished
from scripts.bench.update_docs import RESULTS
from tests.helpers import long
from tests.scripts.benches import check_stopped_run

BRIEF = {"steps": 30, "batch": 256, "workers": 2}


def committed():
    return finished(RESULTS / "ladder" / "runs.jsonl", Run)


def test_the_sizes_are_what_they_are_called():
    for size in ladder_run.SHAPES:
        model = ladder_run.model_of(size, 1024 if size in plan.SIZES else 32000)
        assert models.num_params(model) == pytest.approx(size * 1e6, rel=0.12)
        assert plan.full("adamw", size).tokens == pytest.approx(20e6 * size, rel=0.01)


def test_every_planned_run_divides_into_rounds_and_workers():
    runs = list(plan.planned(tuple(plan.PARTS), tuple(plan.METHODS), tuple(ladder_run.SHAPES), (0, 1, 2)))
    assert len({english.key_of(run) for run in runs}) == len(runs) > 400
    assert [run.size for run in runs] == sorted(run.size for run in runs)
    for run in runs:
        assert run.steps % ladder_run.ROUND == 0 == run.batch % (run.workers * ladder_run.LENGTH), run


def test_the_bottom_of_a_parabola_stays_in_the_range():
    assert lowest((1, 4, 16), (1, 1, 9)) == pytest.approx((2, 0))
    assert lowest((1, 2, 4), (3, 2, 1)) == pytest.approx((4, 1))


def test_gaps_are_to_adamw_at_its_better_rate_once_that_has_as_many_seeds():
    ours, dense = (plan.ruled(method, steps=plan.LONG) for method in ("onebit_d1", "adamw"))
    better = plan.at_best_rate(dense)
    runs = {
        replace(run, seed=seed): {"loss": loss}
        for run, loss in ((ours, 3.0), (dense, 2.5))
        for seed in (0, 1)
    }
    runs[better] = {"loss": 2.0}
    assert Results(runs).gaps(ours).tolist() == [0.5, 0.5]
    assert Results(runs | {replace(better, seed=1): {"loss": 2.0}}).gaps(ours).tolist() == [1.0, 1.0]


def test_the_command_makes_every_committed_run():
    planned = plan.planned(tuple(plan.PARTS), tuple(plan.METHODS), plan.SIZES, (0, 1, 2))
    assert not set(committed()) - set(planned)


def test_the_tables_follow_from_the_committed_runs():
    for file, tables in ladder.tables_of(Results(committed())).items():
        assert tables == json.loads((RESULTS / "ladder" / file).read_text())


def test_any_part_of_the_runs_gives_tables():
    rng, runs = np.random.default_rng(0), committed()
    for share in (0, 0.3, 0.9):
        some = {run: result for run, result in runs.items() if rng.random() < share}
        diverged = {run: some[run] | {"loss": math.nan} for run in some if rng.random() < 0.1}
        tables = ladder.tables_of(Results(some | diverged))
        assert any(tables.values()) == (share > 0)
        for rows in (rows for file in tables.values() for rows in file.values()):
            assert len({tuple(row) for row in rows}) == 1


def test_a_run_that_another_process_has_is_left_to_it(tmp_path):
    study, runs = Study(tmp_path / "runs.jsonl", lambda run: {"loss": 1.0}), [Run(seed=0), Run(seed=1)]
    with folder.claim(tmp_path / "unfinished" / f"{english.key_of(runs[0])}.lock"):
        ladder.fill(study, runs, tmp_path / "unfinished")
        assert list(finished(study.journal, Run)) == runs[1:]
    ladder.fill(study, runs, tmp_path / "unfinished")
    assert len(study.journal.read_text().splitlines()) == 2 and not any((tmp_path / "unfinished").iterdir())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"sizes": (2.0,)}, "sizes must be among 0.1, 0.3"),
        ({"methods": ("onebit",)}, "methods must be among adamw, onebit_d1"),
        ({"seeds": (-1,)}, "seeds must be at least 0"),
        ({}, "has no runs yet"),
        ({"text": RESULTS}, "has no manifest.json"),
    ],
)
def test_bad_settings_are_refused(tmp_path, change, message):
    with pytest.raises(ValueError, match=message):
        ladder.main(ladder.Settings(tmp_path / "out", **change))
    assert not (tmp_path / "out").exists()


@long
def test_a_stopped_run_in_rounds_continues_and_ends_the_same(shallow, text, tmp_path, monkeypatch):
    result = check_stopped_run(ladder_run, Run("diloco_int1", **BRIEF), text, tmp_path, monkeypatch, stops=3)
    assert result["loss"] < 0.9 * math.log(61)


@long
def test_diloco_of_one_worker_without_an_outer_step_is_adamw(shallow, text, tmp_path):
    dense = Run(**BRIEF, rate=0.02, b2=0.99)
    alone = replace(dense, method="diloco", workers=1, outer_rate=1.0, outer_momentum=0.0)
    found, expected = (ladder_run.train(text, tmp_path, run)["loss"] for run in (alone, dense))
    assert found == pytest.approx(expected, abs=1e-3)


@long
def test_a_batch_in_several_passes_ends_at_the_same_loss(shallow, text, tmp_path, monkeypatch):
    run = Run(**BRIEF)
    whole = ladder_run.train(text, tmp_path, run)["loss"]
    monkeypatch.setattr(ladder_run, "PASS_TOKENS", run.batch // 2)
    ladder_run._trainer.cache_clear()
    assert ladder_run.train(text, tmp_path, run)["loss"] == pytest.approx(whole, abs=1e-3)
    ladder_run._trainer.cache_clear()


@long
def test_every_number_reaches_the_compiled_step(shallow, text, tmp_path):
    base = Run("onebit_d1", **BRIEF | {"steps": 10}, smoothing=0.1, balance=0.5, agreement=1.0)
    changes = [{}, {"steps": 20}, {"seed": 1}]
    changes += [{name: getattr(base, name) / 2} for name in ladder_run.NUMBERS if name != "steps"]
    losses = [ladder_run.train(text, tmp_path, replace(base, **change))["loss"] for change in changes]
    assert len(set(losses)) == len(changes) and max(losses) < math.log(61)
