"""The swarm's bench: a short run with faults on real processes, and its figures on runs that are made up."""

import json

import pytest

from scripts.bench import swarm
from scripts.bench._swarm import report
from scripts.bench._swarm.plans import CASES, Settings
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT
from tests.scripts.benches import need_links, run_bench


@long
def test_members_are_killed_stopped_and_joined(tmp_path):
    need_links()
    options = "--cases faults --rounds 30 --local-steps 2 --step-ms 300 --stop-secs 5 --seeds 1 --every 15"
    run_bench("swarm", tmp_path, *options.split())
    run = json.loads((tmp_path / "swarm.json").read_text())["runs"]["faults"]
    at = {event["kind"]: event["at"] for event in run["events"]}
    killed, other, stopped, _, joined = run["members"]
    assert killed[-1]["end"] < at["kill"] < at["stop"] < at["join"] < joined[0]["start"]
    assert [rows[-1]["round"] for rows in run["members"][1:]] == [30] * 4
    ends_in_stop = lambda rows: sum(at["stop"] + 0.1 < row["end"] < at["continue"] for row in rows)  # noqa: E731
    assert ends_in_stop(stopped) == 0 and ends_in_stop(other) >= 3
    assert not joined[0]["kept"] and joined[0]["round"] > 15
    # The loss begins at 5.3. From round 15 on it swings between 3.3 and 3.9 if a busy machine shortens some rounds.
    assert [point["loss"] < 4.5 for point in run["curve"]] == [True, True]
    assert run["sent_bytes"][1] > 400_000 * sum(row["on_time"] for row in other) / 2
    assert set(json.loads((tmp_path / "tables.json").read_text())) == {"faults", "faults_loss"}
    assert (tmp_path / "swarm.png").stat().st_size > 10_000


def made_up(case, waits):
    """The last run of a case, in which the exchange of a round takes 0.1 s unless `waits` has another time for it."""
    *_, plan = CASES[case](Settings(step_ms=50.0, peer_step_ms=50.0))
    rows, now = [], 0.0
    for number in range(1, plan.task.rounds + 1):
        start, stepped, now = now, now + 1.5, now + 1.5 + waits.get(number, 0.1)
        times = {"start": start, "stepped": stepped, "end": now}
        rows.append({"round": number, "steps": 30, "kept": True, "missed": 0} | times)
    events = [{"kind": x.kind, "member": x.member, "at": rows[x.round]["start"] + 0.7} for x in plan.events]
    curve = [{"round": len(rows), "at": now, "steps": 1, "loss": 2.0}]
    run = {"plan": plan.stored(), "members": [rows] * 5, "events": events, "curve": curve, "sent_bytes": [0]}
    return {plan.name: run}


def test_a_long_wait_counts_for_its_fault_alone():
    rows = list(report.faults(made_up("faults", {16: 0.5, 31: 3.0})))
    assert [row["longest exchange, s"] for row in rows] == ["0.10", "0.50", "3.00", "0.10"]


def test_a_fault_costs_what_its_rounds_lose_beyond_the_usual():
    (row,) = report.beside(made_up("beside", {9: 2.1, 10: 0.6, 15: 1.1}))
    assert [value for name, value in row.items() if name.startswith("lost")] == ["0.10", "2.50", "1.00"]


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"cases": ("fault",)}, "cases must be among"),
        ({"cases": ("beside",)}, "--peer-python must have torch"),
        ({"only": "nothing"}, "--only must be part"),
        ({"speeds": ()}, "--speeds must be above 0"),
        ({"rounds": 5}, "--rounds must be at least"),
    ],
)
def test_wrong_settings_are_refused_before_anything_runs(tmp_path, given, told):
    with pytest.raises(ValueError, match=told):
        swarm.main(swarm.Settings(out=tmp_path, **given))
    assert not list(tmp_path.iterdir())


def test_legacy_results_are_kept_and_reported(tmp_path):
    result = swarm.stored(ROOT / "docs/results/swarm/swarm.json")
    for plan in swarm.plans_of(swarm.Settings(out=tmp_path)):
        assert result["runs"][plan.name]["plan"] == plan.stored()
    assert "## faults_loss" in report.markdown(result) and report.picture(result).axes
