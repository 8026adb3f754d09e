"""scripts/bench/race.py: the search for the shortest run, the clocks, what is timed, and both sides on real links."""

import importlib.util
import json
import math
import pathlib
import shutil
import sys
from dataclasses import replace

import pytest

from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.simulate._time_to_loss import _ALL_REDUCE_ROUNDS, _GOSSIP_ROUNDS, _TWO_WORKER_ROUNDS
from scripts.bench import race
from scripts.bench._lib import journal
from scripts.bench._lib.study import Study
from scripts.bench._race import curves, long, plan
from scripts.bench._race.contestants import (
    BASELINE,
    BFLOAT16,
    COMPRESS,
    CONTESTANTS,
    DOUBLED,
    OVERLAP,
    STEADY,
    UNTUNED,
    Contestant,
)
from scripts.bench._race.plan import EVEN, FREE, UNEVEN
from scripts.bench._race.run import Track, clock_of
from scripts.bench._race.task import Run
from scripts.bench._race.timings import Timings, secs_at
from scripts.bench.update_docs import RESULTS
from tests.scape_gasloc.launch.test_links import namespaces_or_skip

BASE = Run(BASELINE)
DILOCO, GASLOC, ONEBIT = "torchft's DiLoCo", "GASLoC", "onebit"
SENT = {BASELINE: 2e6, BFLOAT16: 1e6, COMPRESS: 2e5, DILOCO: 1e6, GASLOC: 3e5, ONEBIT: 7e4}
ALL_SENT = SENT | dict.fromkeys((OVERLAP, DOUBLED), SENT[COMPRESS])


def needing(times):
    """Losses by a power law, for contestants that need `times(run)` the baseline's steps."""

    def train(run):
        loss = 2 + 10 * (run.steps / (1 if run.contestant == BASELINE else times(run))) ** -0.3 + run.seed
        curve = [(run.steps // 2, loss + 1), (run.steps, loss)]
        return {"loss": loss, "curve": curve, "bytes": ALL_SENT[run.contestant] / (run.local_steps or 1)}

    return train


@pytest.mark.parametrize("times", [0.3, 0.8, 1.0, 1.03, 2.5])
def test_the_shortest_run_reaches_the_loss(tmp_path, times):
    ((_, run),) = plan.entries(Study(tmp_path / "runs.jsonl", needing(lambda run: times)), BASE, ONEBIT)
    assert times * BASE.steps <= run.steps <= max(times * BASE.steps + 30, 1.06 * times * BASE.steps)
    assert len({x["point"]["steps"] for x in journal.read(tmp_path / "runs.jsonl")}) <= 5, "runs take minutes"


def test_only_variants_that_finish_are_entered_and_they_take_whole_rounds(tmp_path):
    study = Study(tmp_path / "runs.jsonl", needing(lambda run: 5 if run.local_steps == 10 else 1.33))
    runs = [entry.shortest for entry in plan.entries(study, BASE, DILOCO)]
    assert [(run.local_steps, run.steps % run.local_steps) for run in runs] == [(30, 0), (60, 0)]


def test_the_methods_with_rounds_are_tuned_with_the_same_effort(tmp_path):
    study = Study(tmp_path / "runs.jsonl", needing(lambda run: 1))
    for name in (DILOCO, GASLOC):
        plan.tune_variants(study, BASE, name)
    names = [x["point"]["contestant"] for x in journal.read(study.journal)]
    assert names.count(DILOCO) == names.count(GASLOC) > 10


def test_the_clock_leaves_out_compilation_and_continues_at_the_steady_pace():
    run = Run("SCAPE", steps=600)
    paces = {1: 99.0, 30: 2.0, 60: 1.5, 90: 1.2, 120: 1.0, 150: 0.5, 180: 0.5}
    clock = clock_of(run, [{"step": step, "tokens_per_sec": 2048 / secs} for step, secs in paces.items()])
    assert clock[:2] == [(1, 2.0), (30, 60.0)]
    assert secs_at([45, 600], run, clock).tolist() == [82.5, 171 + 480 * 0.5]


class Ideal:
    """A track on which a step takes 50 ms and the time of its bytes on the slowest link."""

    def __init__(self):
        self.timed = []

    def time(self, run, mbits, most_secs):
        link = {100: EVEN, 10: UNEVEN, math.inf: FREE}[slowest := min(mbits, default=math.inf)]
        self.timed.append((run, link, most_secs == math.inf))
        sent = ALL_SENT[run.contestant] / (run.local_steps or 1)
        pace = 0.05 + 8e-6 * sent / slowest
        return {"clock": [(x, pace * x) for x in (60, run.steps if most_secs == math.inf else 180)]}


def test_a_race_times_each_run_once_and_shows_the_fastest_variant_for_each_link(tmp_path):
    train = needing(lambda run: 0.5 if run.contestant == ONEBIT else 0.99 + run.local_steps / 100)
    settings, track = race.Settings(tmp_path, contestants=tuple(SENT)), Ideal()
    arguments = track, Study(tmp_path / "runs.jsonl", train), Timings(tmp_path / "timings.jsonl", 100), BASE
    race._race(settings, *arguments)
    timed = list(track.timed)
    race._race(settings, *arguments)
    assert track.timed == timed, "a second command has nothing left to time"
    # Whoever is within twice the best time runs to the end, in each of two turns.
    to_the_end = [run.contestant for run, link, is_whole in timed if is_whole and link == UNEVEN]
    assert sorted(to_the_end) == sorted(2 * [DILOCO, GASLOC, ONEBIT])
    race.main(settings)
    table = json.loads((tmp_path / "tables.json").read_text())["race"]
    rows = {row["method"]: list(row.values())[2:] for row in table}
    assert rows["DDP in bfloat16"] == ["1/2", "-0.004 ± 0.000", "1,020", "133*", "867*", "51*"]
    assert rows[f"{DILOCO} in bfloat16, rounds of 10"][-2].endswith(", rounds of 30")


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"contestants": ("x",)}, "must be among"),
        ({"optimizers": ("sgd",)}, "must be among"),
        ({"steps": 100}, "multiple of 30"),
        ({"contestants": (STEADY,)}, "must be among"),
        ({"curves": True, "long": True}, "one of them"),
        ({}, "Give --text"),
        ({"long": True}, "Give --text"),
    ],
)
def test_invalid_settings_are_refused(tmp_path, settings, said):
    with pytest.raises(ValueError, match=said):
        race.main(race.Settings(tmp_path, **settings))


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
@pytest.mark.parametrize("optimizer", plan.OPTIMIZERS)
def test_both_sides_train_the_same_model_with_the_same_optimizer(monkeypatch, optimizer):
    namespaces_or_skip().close()
    monkeypatch.setitem(CONTESTANTS, "dense", Contestant("", "--mesh.data 4"))
    track = Track(prepare_stdlib().train.path.parent, pathlib.Path(sys.executable), compiled=False)
    run = Run(BASELINE, optimizer, size=0.1, rows=1, steps=60, rate=0.002)
    theirs = track.time(run, 4 * [100], math.inf)
    assert track.train(replace(run, contestant="dense"))["loss"] == pytest.approx(theirs["loss"], abs=2e-3)
    assert theirs["clock"][-1][1] > run.steps * track.round_trip_secs


@pytest.mark.long
@pytest.mark.parametrize("folder", ["race", "race_rounds"])
def test_the_stored_races_follow_from_their_runs(tmp_path, folder):
    for name in ("runs.jsonl", "timings.jsonl"):
        shutil.copy(RESULTS / folder / name, tmp_path)
    race.main(race.Settings(tmp_path))
    assert (tmp_path / "tables.json").read_text() == (RESULTS / folder / "tables.json").read_text()


def test_plan_estimates_the_steps_of_rounds_from_the_stored_races():
    def stored(folder, name):
        return plan.entries(Study(RESULTS / folder / "runs.jsonl"), Run(BASELINE), name)

    def factors(entries):
        return {1: 1.0} | {run.local_steps: round(run.steps / tuned.steps, 2) for tuned, run in entries}

    assert factors(stored("race_rounds", "DiLoCo")) == _ALL_REDUCE_ROUNDS
    assert factors(stored("race", "GASLoC") + stored("race_rounds", "GASLoC, int4")) == _GOSSIP_ROUNDS
    pair = curves.field_of(Study(RESULTS / "curves/runs.jsonl"), Run(BASELINE, size=1.0, rows=16), [GASLOC])
    assert factors(pair["GASLoC, int4"]) == _TWO_WORKER_ROUNDS


def test_the_stored_curves_follow_from_runs_that_reached_the_dense_loss(tmp_path):
    stored = RESULTS / "curves"
    for name in ("runs.jsonl", "timings.jsonl"):
        shutil.copy(stored / name, tmp_path)
    names = BFLOAT16, DILOCO, COMPRESS, "SCAPE", GASLOC
    race.main(
        race.Settings(tmp_path, contestants=names, size=1.0, rows=16, speeds=(10, 30, 100), curves=True)
    )
    assert (tmp_path / "tables.json").read_text() == (stored / "tables.json").read_text()
    goal = min(x["loss"] for x in journal.read(stored / "runs.jsonl") if x["point"]["contestant"] == BASELINE)
    timed = journal.read(stored / "timings.jsonl")
    complete = [x for x in timed if x["loss"] is not None]
    assert {x["run"]["contestant"] for x in complete} == {x["run"]["contestant"] for x in timed}
    assert max(x["loss"] for x in complete) <= goal + 0.001, "the page states this bound"


def test_the_curves_take_the_best_variant_at_each_speed_and_end_one_run_each(tmp_path):
    train = needing(lambda run: 0.99 * 8 / run.rows + run.local_steps / 100)
    settings = race.Settings(tmp_path, contestants=(COMPRESS, DILOCO), speeds=(10, 100), curves=True)
    with pytest.raises(ValueError, match="Give --text"):
        race.main(settings)
    study = Study(tmp_path / "runs.jsonl", train)
    field = curves.field_of(study, BASE, settings.contestants)
    track, path = Ideal(), tmp_path / "timings.jsonl"
    for _ in range(2):
        curves.time_all(track, field, path, settings.speeds, 15)
    assert len(track.timed) == 5 * 3 + 4 and {run.workers for run, _, _ in track.timed} == {2}
    race.main(settings)
    rows = [list(row.values()) for row in json.loads((tmp_path / "tables.json").read_text())["curves"]]
    assert rows[0] == ["`compress`", "1,020", "214", "67*", "51*"]
    assert rows[2][:2] == ["`compress` with twice the batch", "510"]
    curves.time_all(track, field, path, settings.speeds, 15, turns=2)
    repeated = {run.contestant for run, _, _ in track.timed[5 * 3 + 4 :]}
    assert DILOCO in repeated and COMPRESS not in repeated


def test_a_variant_with_one_run_gets_the_slope_of_those_with_two():
    losses = [{1000: 3.1, 4000: 2.9}, {1000: 3.2}, {1000: 2.9}]
    assert long.steps_to(3.0, losses) == pytest.approx([2000, 4000, 500])


@pytest.mark.parametrize(("name", "secs"), [(UNTUNED, 120 + 16), (DILOCO, 120)])
def test_only_the_warm_up_adds_its_bytes_to_the_time_of_steady_steps(tmp_path, name, secs):
    steady = {"clock": [(x, 5 + 0.1 * x) for x in (30, 120, 150)], "bytes": 1000}
    timed = Study[Run](tmp_path / "timings.jsonl", lambda run: steady)
    study = Study[Run](tmp_path / "runs.jsonl", lambda run: {"bytes": 5000})
    assert long._secs(study, timed, 2, Run(name, steps=1000), 1200) == pytest.approx(secs)


def test_the_table_of_the_long_race_follows_from_its_runs(tmp_path):
    stored = RESULTS / "race_long"
    for path in stored.glob("*.jsonl"):
        shutil.copy(path, tmp_path)
    race.main(race.Settings(tmp_path, speeds=(1,), long=True))
    assert (tmp_path / "tables.json").read_text() == (stored / "tables.json").read_text()
