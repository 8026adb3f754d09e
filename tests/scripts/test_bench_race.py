"""scripts/bench/race.py: the search for the shortest run, the clocks, and both sides on real links."""

import dataclasses
import importlib.util
import json
import math
import pathlib
import sys

import pytest

from scape_gasloc.data.corpus import prepare_stdlib
from scripts.bench import race
from scripts.bench._lib import journal
from scripts.bench._lib.study import Study
from scripts.bench._race import plan, report
from scripts.bench._race.run import Track, clock_of
from scripts.bench._race.task import Run
from tests.scape_gasloc.launch.test_links import namespaces_or_skip

BASE = Run(plan.BASELINE)


def needing(times):
    """Losses by a power law, for contestants that need so many times the baseline's steps."""

    def train(run):
        steps = run.steps / (1 if run.contestant == plan.BASELINE else times)
        loss = 2 + 10 * steps**-0.3
        return {"loss": loss, "curve": [(run.steps // 2, loss + 1), (run.steps, loss)]}

    return train


@pytest.mark.parametrize("times", [0.3, 0.8, 1.0, 1.03, 2.5])
def test_the_shortest_run_reaches_the_loss(tmp_path, times):
    run = plan.shortest(Study(tmp_path / "runs.jsonl", needing(times)), BASE, "onebit")
    assert times * BASE.steps <= run.steps <= max(times * BASE.steps + 30, 1.06 * times * BASE.steps)
    assert len({x["point"]["steps"] for x in journal.read(tmp_path / "runs.jsonl")}) <= 5, "runs take minutes"


def test_too_long_a_run_does_not_finish(tmp_path):
    assert plan.shortest(Study(tmp_path / "runs.jsonl", needing(5)), BASE, "onebit") is None


def test_the_clock_leaves_out_compilation_and_goes_on_at_the_steady_pace():
    run = Run("SCAPE", steps=600)
    paces = {1: 99.0, 30: 2.0, 60: 1.5, 90: 1.2, 120: 1.0, 150: 0.5, 180: 0.5}
    clock = clock_of(run, [{"step": step, "tokens_per_sec": 1024 / secs} for step, secs in paces.items()])
    assert clock[:2] == [(1, 2.0), (30, 60.0)]
    assert report.secs_at([45, 600], run, clock).tolist() == [82.5, 171 + 480 * 0.5]


def test_the_table_is_made_from_the_journals(tmp_path):
    study = Study(tmp_path / "runs.jsonl", needing(2))
    for name, paces in ((plan.BASELINE, (1.0, 2.0, 1.0)), ("onebit", (0.1,))):
        run = plan.shortest(study, BASE, name)
        for turn, pace in enumerate(paces):
            steps = (30, 60) if name == plan.BASELINE else (30, run.steps)
            timed = {"clock": [(x, pace * x) for x in steps], "loss": None if name == plan.BASELINE else 3.0}
            journal.add(
                tmp_path / "timings.jsonl",
                {"run": dataclasses.asdict(run), "mbit": 100, "turn": turn} | timed,
            )
    race.main(race.Settings(tmp_path, speeds=(100,)))
    dense, ours = (list(row.values()) for row in json.loads((tmp_path / "tables.json").read_text())["race"])
    assert dense == ["DDP", "1,020", "1,020* (1,020 to 2,040)", "1.00", ""]
    assert ours == ["onebit", f"{run.steps:,}", f"{run.steps / 10:.0f}", f"{run.steps / 10200:.2f}", ""]
    assert (tmp_path / "race.png").exists()


def test_the_legend_says_what_only_ours_do_and_which_times_are_counted():
    runs = {name: Run(name) for name in (plan.BASELINE, "GASLoC")}
    timings = [
        {"run": dataclasses.asdict(run), "mbit": 100, "clock": [(30, 3.0), (60, 6.0)], "loss": loss}
        for run, loss in zip(runs.values(), (None, 3.0), strict=True)
    ]
    (axes,) = report.picture(runs, {run: needing(1)(run) for run in runs.values()}, timings, (100,)).axes
    labels = [text.get_text() for text in axes.get_legend().get_texts()]
    assert labels == ["DDP (plain AdamW)*", "GASLoC (ours, whitened, int8)"]


def test_what_a_link_adds_to_a_step():
    timings = [
        {"run": dataclasses.asdict(BASE), "mbit": mbit, "clock": [(x, pace * x) for x in (30, 60)]}
        for mbit, pace in ((0, 0.1), (100, 0.5), (100, 0.6), (100, 0.9))
    ]
    (row,) = report.steps({plan.BASELINE: BASE, "onebit": None}, timings, (100,))
    assert list(row.values()) == ["DDP", "100", "500"]


@pytest.mark.parametrize(
    ("settings", "said"),
    [({"contestants": ("x",)}, "must be among"), ({"steps": 100}, "multiple of 30"), ({}, "Give --text")],
)
def test_what_is_refused(tmp_path, settings, said):
    with pytest.raises(ValueError, match=said):
        race.main(race.Settings(tmp_path, **settings))


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
def test_both_sides_train_the_same_model_on_the_same_batches(monkeypatch):
    namespaces_or_skip().close()
    ours = plan.Contestant(True, "--mesh.data 4 --optimizer.name adamw --optimizer.whiten False", {})
    monkeypatch.setitem(plan.CONTESTANTS, "AdamW", ours)
    track = Track(prepare_stdlib().train.path.parent, pathlib.Path(sys.executable), compiled=False)
    run = Run(plan.BASELINE, size=0.1, rows=1, steps=60, rate=0.002, embedding_factor=4.0)
    theirs = track.time(run, 100, math.inf)
    assert track.train(dataclasses.replace(run, contestant="AdamW"))["loss"] == pytest.approx(
        theirs["loss"], abs=2e-3
    )
    assert theirs["clock"][-1][1] > run.steps * track.round_trip_secs
