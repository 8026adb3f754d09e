"""`make demo` runs what the stored study has tuned, and quotes its variation between seeds."""

import dataclasses
import re
import subprocess

import numpy as np
import pytest

from scape_gasloc.commands import pretrain
from scripts.bench import demo, update_docs
from scripts.bench._lib.study import Study

STUDY = Study(update_docs.RESULTS / "demo" / "runs.jsonl")


@pytest.fixture(scope="module")
def recipe():
    return subprocess.check_output(["make", "--dry-run", "demo"], cwd=update_docs.ROOT, text=True)


def test_each_run_has_its_tuned_settings_and_the_default_seed(recipe):
    runs = {name: flags for flags, name in re.findall(r"gasloc train (.*) --run.folder \S+/(\w+)", recipe)}
    tuned = demo._tuned(STUDY)
    assert list(runs) == list(tuned)
    for name, flags in runs.items():
        shown, best = (pretrain.parse(x.split())[0] for x in (flags, tuned[name].tuned_flags()))
        assert dataclasses.replace(shown, eval=best.eval, log=best.log) == best


def test_the_size_of_chance_is_the_range_over_the_seeds(recipe):
    losses = {name: STUDY.over_seeds(run) for name, run in demo._tuned(STUDY).items()}
    gaps = {name: x - losses["dense"] for name, x in losses.items()}
    scape = gaps.pop("scape")
    assert f"SCAPE ends {scape.min():.2f} to {scape.max():.2f} above" in recipe
    assert f"up to {max(map(np.ptp, gaps.values())):.2f} are chance" in recipe
    assert max(map(len, re.findall(r'echo "(.*)"', recipe.partition("gasloc train")[2]))) <= 80


def test_the_table_follows_from_the_runs():
    assert list(demo._table(STUDY)) == update_docs.read("demo/tables.json")["demo"]
