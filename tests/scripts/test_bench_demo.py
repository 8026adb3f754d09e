"""`make demo` runs what the stored study has tuned, and quotes its variation between seeds."""

import re
import subprocess
from dataclasses import replace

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
    runs, tuned = {name: flags for flags, name in found}, demo.tuned_runs(STUDY)
    assert list(runs) == list(tuned)
    for name, flags in runs.items():
        shown, best = (
            pretrain.parse(x.split())[0] for x in (flags, replace(tuned[name], seed=0).arguments())
        )
        assert shown.eval.batches == shown.eval.final_batches == best.eval.final_batches
        assert shown.link.bandwidth and not shown.optimizer.whiten
        unshown = {x: getattr(best, x) for x in ("eval", "log", "link", "checkpoint")}
        assert replace(shown, **unshown) == best


def test_all_runs_have_the_settings_of_the_dense_one():
    dense, *others = (pretrain.parse(x.arguments().split())[0] for x in demo.tuned_runs(STUDY).values())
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
    runs = demo.tuned_runs(STUDY)
    for name in (row["run"] for row in update_docs.read("demo/tables.json")["demo"][1:]):
        gaps = [float(STUDY.cell(runs[name], runs["dense"], [seed])) for seed in STUDY.seeds]
        assert f"{name:9} {min(gaps):+.3f} to {max(gaps):+.3f}" in recipe
    assert max(map(len, re.findall(r'echo "(.*)"', recipe.partition("gasloc train")[2]))) <= 80


def test_a_folder_with_runs_on_the_library_of_another_python_is_refused(tmp_path):
    (tmp_path / "text.json").write_text('{"python": "3.11"}')
    with pytest.raises(ValueError, match=r"standard library of Python 3\.11.*Use another --out"):
        demo.main(demo.Settings(tmp_path))
