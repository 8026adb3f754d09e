"""The long runs of SCAPE keep the paper's recipe, and survive their resumes."""

import functools
import json
import shutil

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset
from scape_gasloc.data.corpus import prepare_stdlib
from scripts.bench import update_docs
from scripts.bench._lib.study import Study
from scripts.bench._papers import long_report, long_run, rule_runs
from scripts.bench._papers.long_run import LongRun
from tests.helpers import long


def test_a_long_run_has_the_optimizer_schedule_and_steps_of_the_paper():
    config, _ = pretrain.parse(["--config", "llama500m", *long_run._flags(LongRun(0.1))])
    paper = preset("llama500m")
    assert (config.optimizer, config.schedule, config.run.steps) == (paper.optimizer, paper.schedule, 100_000)


@long
def test_long_runs_are_resumed_and_compared_step_by_step(tmp_path, monkeypatch):
    monkeypatch.setattr(long_run, "_SEGMENTS", 2)
    train = functools.partial(long_run.train, prepare_stdlib().train.path.parent, tmp_path)
    study = Study(tmp_path / "long.jsonl", train)
    dense, sparse = (study.result(LongRun(x, steps=20, size=0.1, rows=8)) for x in (1.0, 0.1))
    first, second = (x["steps"] for x in sparse["segments"])
    assert first == [1, 11] and 11 < second[0] < second[1] == 20
    long_report.write(study.journal)
    rows = json.loads((tmp_path / "tables.json").read_text())["long_runs"]
    assert rows[1]["validation loss"] == f"{sparse['loss'] - dense['loss']:+.3f}"
    assert sparse["bytes"] < dense["bytes"] and (tmp_path / "gap.png").exists()


@pytest.mark.parametrize("name", rule_runs.TABLES)
def test_the_stored_tables_follow_from_the_shorter_runs(name):
    study = Study(update_docs.RESULTS / "scape_paper" / "rule.jsonl")
    assert list(rule_runs.TABLES[name](study)) == update_docs.read("scape_paper/tables.json")[f"rule_{name}"]


def test_the_stored_tables_follow_from_the_long_runs(tmp_path):
    shutil.copy(update_docs.RESULTS / "scape_paper" / "long.jsonl", tmp_path)
    long_report.write(tmp_path / "long.jsonl")
    made, stored = (
        json.loads((tmp_path / "tables.json").read_text()),
        update_docs.read("scape_paper/tables.json"),
    )
    assert made == {name: stored[name] for name in ("long_runs", "resumes")}
