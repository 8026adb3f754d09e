"""The journal and the tuning of the studies, and that the stored tables follow from the stored runs."""

import dataclasses
import json
import math
import shutil

import pytest

from scripts.bench import chaos, compress, demo, nodes, scape_paper, straggler
from scripts.bench._lib import rule_runs
from scripts.bench._lib.english import bind_to_text
from scripts.bench._lib.study import Study, key_of, lock
from scripts.bench.update_docs import RESULTS

TABLES = {
    "compress/runs": {"exchanges": compress.table},
    "demo/runs": demo.TABLES,
    "nodes/runs": {"bytes": nodes.table},
    "scape_paper/rule": {f"rule_{name}": table for name, table in rule_runs.TABLES.items()},
}


@dataclasses.dataclass(frozen=True)
class Point:
    x: int = 0
    y: int = 0
    seed: int = 0

    def methods(self):
        return set()


def bowl(point):
    return {
        "loss": math.nan if point.x == 5 else (point.x - 2) ** 2 + (point.y - 9) ** 2 + point.seed * point.x
    }


def test_tuning_leaves_a_diverged_start_and_stops_at_the_end_of_a_ladder(tmp_path):
    for train in (bowl, pytest.fail):
        study = Study(tmp_path / "runs.jsonl", train)
        assert study.tune(Point(x=5), {"x": range(6), "y": range(4)}) == Point(2, 3)
        assert study.cell(Point(3), Point(2)) == "+2.000 ± 0.577"


def test_a_line_that_was_cut_short_costs_its_run_only(tmp_path):
    journal = tmp_path / "runs.jsonl"
    cell = Study(journal, bowl).cell(Point(1))
    journal.write_text(journal.read_text()[:-5])
    for train in (bowl, pytest.fail):
        assert Study(journal, train).cell(Point(1)) == cell
    assert len(journal.read_text().splitlines()) == 4


def test_a_run_that_another_process_has_begun_is_left_out_at_first(tmp_path):
    study = Study(tmp_path / "runs.jsonl", bowl, waits=False)
    with lock(tmp_path / "unfinished" / f"{key_of(Point(1))}.lock"):
        assert study.cell(Point(1)) == "83.500 ± 0.500"
    assert study.cell(Point(1)) == "83.000 ± 0.577"


@pytest.mark.parametrize("name", TABLES)
def test_the_stored_tables_follow_from_the_stored_runs(name, tmp_path):
    journal = RESULTS / f"{name}.jsonl"
    Study(shutil.copy(journal, tmp_path / journal.name)).write(TABLES[name])
    stored = json.loads(journal.with_name("tables.json").read_text())
    assert json.loads((tmp_path / "tables.json").read_text()) == {x: stored[x] for x in TABLES[name]}


@pytest.mark.parametrize(
    ("bench", "given", "said"),
    [
        (compress, {"text": RESULTS}, r"has no manifest\.json"),
        (chaos, {"kinds": ("earthquake",)}, "kinds must be among 'kill one'"),
        (straggler, {"shares": (0.0,)}, "shares must be in"),
        *((bench, {}, "has no runs yet") for bench in (compress, scape_paper)),
    ],
)
def test_wrong_settings_are_refused_before_anything_runs(tmp_path, bench, given, said):
    with pytest.raises(ValueError, match=said):
        bench.main(bench.Settings(out=tmp_path, **given))
    assert not any(tmp_path.iterdir())


def test_a_folder_keeps_to_its_text(tmp_path):
    (tmp_path / "manifest.json").write_text(json.dumps({"parts": {"train": {"tokens": 5}}}))
    for _ in range(2):
        bind_to_text(tmp_path / "out", tmp_path)
    with pytest.raises(ValueError, match="has runs on another text"):
        bind_to_text(RESULTS / "compress", tmp_path)
    renumbered = json.loads((RESULTS / "compress/text.json").read_text())
    renumbered["train"]["blake2b"]["tokens"] = "0" * 32
    (tmp_path / "manifest.json").write_text(json.dumps({"parts": renumbered}))
    bind_to_text(RESULTS / "compress", tmp_path)
