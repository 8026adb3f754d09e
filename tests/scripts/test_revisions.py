"""A changed rule raises its method's revision, after which neither a study nor the docs accept the earlier runs."""

import json
import re

import pytest

from scripts.bench import update_docs
from scripts.bench._lib import journal, revisions, trajectories
from scripts.bench._lib.study import Missing, Study, key_of
from scripts.bench._lib.tables import write_table
from scripts.bench._lib.trainer import Command
from tests.helpers import long

STORED = json.loads(revisions.TRAJECTORIES.read_text())
# Baselines, and the rounds whose numbers tests/gasloc_jax/test_backends.py checks in the quick tier.
LONG = re.compile(
    "topk|demo|sparseloco|lion|noloco|diloco|gasloc|dadam|gossip|spice|all-reduce in int[821]|plain"
)
DENSE, COMPRESSED = Command("", 0.01), Command("--optimizer.bits 2", 0.01)


@pytest.mark.parametrize(
    "method", [pytest.param(x, marks=[long] if LONG.search(x) else []) for x in trajectories.METHODS]
)
def test_a_method_follows_the_trajectory_of_its_revision(method):
    assert trajectories.updated_entry(STORED.get(method), trajectories.METHODS[method]()) == STORED.get(
        method
    ), "If the rule is meant to change, run python -m scripts.bench._lib.trajectories."


@long
@pytest.mark.parametrize("method", trajectories.VARIANTS)
def test_so_do_its_variants(method):
    assert trajectories.updated_entry(STORED[method], trajectories.trajectory(method)) == STORED[method]


def test_a_study_trains_an_outdated_run_again_and_keeps_the_others(tmp_path, capsys):
    path = tmp_path / "runs.jsonl"
    journal.add(path, {"point": vars(DENSE), "loss": 1.0} | revisions.stamp(["adamw"]))
    journal.add(path, {"point": vars(COMPRESSED), "loss": 2.0, "revisions": {"adamw": 1, "compress": 1}})
    with pytest.raises(Missing):
        Study(path).result(COMPRESSED)
    for study in (Study(path, lambda run: {"loss": 3.0}), Study(path)):
        assert [study.result(run)["loss"] for run in (DENSE, COMPRESSED)] == [1.0, 3.0]
    _, _, new = journal.read(path)
    assert new["commit"] == revisions.COMMIT
    assert new["revisions"] == {x: STORED[x]["revision"] for x in ("adamw", "compress")}
    assert capsys.readouterr().out.count("Ignoring the runs of compress") == 1


def test_unfinished_runs_end_with_their_revision(monkeypatch):
    keys = [key_of(run) for run in (DENSE, COMPRESSED)]
    monkeypatch.setitem(revisions.CURRENT, "compress", 99)
    assert [key_of(run) in keys for run in (DENSE, COMPRESSED)] == [True, False]


@pytest.mark.parametrize(
    ("flags", "methods"),
    [
        ("--optimizer.bits 0 --optimizer.whiten False", {"adamw"}),
        ("--optimizer.name adamw --optimizer.name muon --optimizer.bits 2", {"muon", "compress"}),
        ("--outer.name gasloc --outer.payload_dtype int4", {"adamw", "gasloc", "gossip in int4"}),
        ("--outer.name diloco --outer.payload_dtype int4", {"adamw", "diloco", "all-reduce in int4"}),
        ("--outer.name gasloc --outer.local_steps [4,2]", {"adamw", "gasloc", "uneven steps"}),
    ],
)
def test_flags_name_their_methods(flags, methods):
    assert revisions.of_flags(flags) == methods


def test_the_check_of_the_docs_rejects_outdated_results(monkeypatch, capsys):
    monkeypatch.setitem(revisions.CURRENT, "gasloc", 99)
    assert update_docs.main(["--check"]) == 1
    said = capsys.readouterr().err
    assert "race/runs.jsonl" in said and "compress/" not in said


def test_the_check_of_the_docs_rejects_runs_without_revisions(tmp_path, monkeypatch, capsys):
    journal.add(tmp_path / "runs.jsonl", {"point": {}, "loss": 1.0})
    monkeypatch.setattr(update_docs, "RESULTS", tmp_path)
    assert update_docs.main(["--check"]) == 1
    assert "record no revisions" in capsys.readouterr().err


def test_a_table_is_outdated_until_it_is_rewritten_even_if_its_runs_are_deleted(tmp_path, monkeypatch):
    Study(tmp_path / "runs.jsonl", lambda run: {"loss": 1.0}).result(COMPRESSED)
    write_table(tmp_path, "sizes", [{"loss": 1.0}])
    monkeypatch.setitem(revisions.CURRENT, "compress", 99)
    (tmp_path / "runs.jsonl").write_text("")
    assert "compress" in next(update_docs._stale_results(tmp_path))
    write_table(tmp_path, "sizes", [])
    assert not list(update_docs._stale_results(tmp_path))
    assert json.loads((tmp_path / "tables.json").read_text()) == {}
