"""The journal and the tuning of the benches' studies."""

import dataclasses
import math

from scripts.bench._lib.study import Study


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


def test_a_line_that_was_cut_short_costs_its_run_only(tmp_path):
    journal = tmp_path / "runs.jsonl"
    points = [Point(1, seed=seed) for seed in range(3)]
    results = list(map(Study(journal, bowl).result, points))
    journal.write_text(journal.read_text()[:-5])
    for train in (bowl, never):
        assert list(map(Study(journal, train).result, points)) == results
    assert len(journal.read_text().splitlines()) == 4
