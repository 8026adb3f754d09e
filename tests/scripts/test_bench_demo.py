"""`make demo` runs what the stored study has tuned, and quotes its variation between seeds."""

import dataclasses
import re
import subprocess

import pytest

from scape_gasloc.commands import pretrain
from scripts.bench import demo, update_docs
from scripts.bench._lib.study import Study

STUDY = Study(update_docs.RESULTS / "demo" / "runs.jsonl")


@pytest.fixture(scope="module")
def recipe():
    return subprocess.check_output(["make", "--dry-run", "demo"], cwd=update_docs.ROOT, text=True)


def test_each_run_has_its_tuned_settings_and_the_default_seed(recipe):
    found = re.findall(r"gasloc train (.*) --run.folder \S+/(\w+)", recipe)
    runs, tuned = {name: flags for flags, name in found}, demo._tuned(STUDY)
    assert list(runs) == list(tuned)
    for name, flags in runs.items():
        shown, best = (pretrain.parse(x.split())[0] for x in (flags, tuned[name].tuned_flags()))
        assert shown.eval.batches == shown.eval.final_batches == best.eval.final_batches
        assert shown.link.bandwidth and not shown.optimizer.whiten
        unshown = {x: getattr(best, x) for x in ("eval", "log", "link", "checkpoint")}
        assert dataclasses.replace(shown, **unshown) == best


def test_all_runs_have_the_settings_of_the_dense_one():
    dense, *others = (pretrain.parse(x.tuned_flags().split())[0] for x in demo._tuned(STUDY).values())
    for run in others:
        assert (run.model, run.data, run.schedule, run.run) == (
            dense.model,
            dense.data,
            dense.schedule,
            dense.run,
        )
        for name in ("b1", "b2", "weight_decay", "no_decay", "embedding_factor"):
            assert getattr(run.optimizer, name) == getattr(dense.optimizer, name)


def test_the_quoted_gaps_are_the_range_over_the_seeds(recipe):
    losses = {name: STUDY.over_seeds(run) for name, run in demo._tuned(STUDY).items()}
    for name in ("compress", "scape", "gasloc"):
        gaps = losses[name] - losses["dense"]
        assert f"{name:9} {gaps.min():+.3f} to {gaps.max():+.3f}" in recipe
    assert max(map(len, re.findall(r'echo "(.*)"', recipe.partition("gasloc train")[2]))) <= 80


def test_the_tables_follow_from_the_runs():
    tables = {"demo": list(demo._table(STUDY)), "gasloc_lengths": list(demo._gasloc_lengths(STUDY))}
    assert tables == update_docs.read("demo/tables.json")
