"""The journal and the tuning of the papers' tables in small, and that these tables follow from the committed runs."""

import dataclasses
import json
import math

import pytest

from scripts.bench import _gossip_run, gasloc_paper, lion, scape_paper
from scripts.bench._lib.study import Study
from scripts.bench.update_docs import RESULTS
from tests.helpers import long


@dataclasses.dataclass(frozen=True)
class Point:
    x: int = 0
    y: int = 0
    seed: int = 0


def bowl(point):
    return {
        "loss": math.nan if point.x == 5 else (point.x - 2) ** 2 + (point.y - 9) ** 2 + point.seed * point.x
    }


def never(point):
    raise AssertionError(f"{point} is not in the journal")


def test_tuning_leaves_a_diverged_start_and_stops_at_the_end_of_a_ladder(tmp_path):
    for train in (bowl, never):
        study = Study(tmp_path / "runs.jsonl", train)
        assert study.tuned(Point(x=5), {"x": range(6), "y": range(4)}) == Point(2, 3)
        assert study.gap(Point(3), Point(2)) == "+2.000 ± 0.577"


def test_a_line_that_was_cut_short_costs_its_run_only(tmp_path):
    journal = tmp_path / "runs.jsonl"
    losses = list(Study(journal, bowl).over_seeds(Point(1)))
    journal.write_text(journal.read_text()[:-5])
    for train in (bowl, never):
        assert list(Study(journal, train).over_seeds(Point(1))) == losses
    assert len(journal.read_text().splitlines()) == 4


@pytest.mark.parametrize("bench", [pytest.param(gasloc_paper, marks=long), scape_paper])
def test_the_tables_follow_from_the_committed_runs(bench):
    folder = RESULTS / bench.__name__.rpartition(".")[2]
    study = Study(folder / "runs.jsonl", never, bench.Settings.seeds)
    made = {name: list(table(study, bench.Run())) for name, table in bench.TABLES.items()}
    stored = json.loads((folder / "tables.json").read_text())
    assert made == {name: stored[name] for name in bench.TABLES}


@long
def test_every_tuned_number_reaches_the_compiled_round():
    base = _gossip_run.Run(graph="random_pairs", workers=4, steps=20, local_steps=5)
    changes = ({}, {"rate": 0.008}, {"b2": 0.99}, {"outer_rate": 0.6}, {"momentum": 0.2}, {"seed": 1}, {})
    *losses, again = (_gossip_run.train(dataclasses.replace(base, **change))["loss"] for change in changes)
    assert len(set(losses)) == 6 and again == losses[0] and max(losses) < 0.9 * math.log(257)


@long
def test_scape_paper_trains():
    result = scape_paper.train(scape_paper.Run("scape_d0.1", epochs=1))
    assert result["loss"] < result["curve"][0] < math.log(64)


@long
def test_lion_trains():
    assert lion.train(lion.Run(steps=10))["loss"] < math.log(257)
