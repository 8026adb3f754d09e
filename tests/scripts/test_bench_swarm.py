"""The benches of the swarm and of the straggler: short runs on real processes, and figures on a run that is made up."""

from dataclasses import replace

import pytest

from scripts.bench import straggler, swarm
from scripts.bench._lib.study import Study
from scripts.bench._swarm.run import carry_out, idle_share
from scripts.bench._swarm.task import Event, Plan
from tests.helpers import long
from tests.scripts.benches import need_links

pytestmark = pytest.mark.usefixtures("quick_processes")


@long
def test_members_are_killed_stopped_and_joined(tmp_path, monkeypatch):
    need_links()
    events = Event(4, "kill", 0), Event(9, "stop", 2, 5.0), Event(15, "join", 4)
    monkeypatch.setattr(swarm, "FAULTS", Plan(rounds=30, local_steps=2, step_ms=300, every=15, events=events))
    swarm.main(swarm.Settings(tmp_path))
    run = Study(tmp_path / "runs.jsonl").result(swarm.FAULTS)
    at = {event["kind"]: event["at"] for event in run["events"]}
    killed, other, stopped, _, joined = run["members"]
    assert killed[-1]["end"] < at["kill"] < at["stop"] < at["join"] < joined[0]["start"]
    assert [rows[-1]["round"] for rows in run["members"][1:]] == [30] * 4
    ends_in_stop = lambda rows: sum(at["stop"] + 0.1 < row["end"] < at["continue"] for row in rows)  # noqa: E731
    assert ends_in_stop(stopped) == 0 and ends_in_stop(other) >= 3
    assert not joined[0]["kept"] and joined[0]["round"] > 15
    # The loss begins at 5.3. From round 15 on it swings between 3.3 and 3.9 if a busy machine shortens some rounds.
    assert [point["loss"] < 4.5 for point in run["curve"]] == [True, True]
    assert "faults_loss" in (tmp_path / "tables.json").read_text() and (tmp_path / "swarm.png").exists()


@long
def test_a_slow_link_holds_back_its_worker_and_that_ones_peer():
    need_links()
    plan = straggler.METHODS["gasloc_1peer_adapt"]
    run = carry_out(replace(plan, links=(200, 200, 200, 20), rounds=8, every=4, local_steps=2))
    assert [len(rows) for rows in run["members"]] == [8] * 4 and len(run["curve"]) == 2
    link_secs = 32 * 108_928 / 20e6
    for worker, rows in enumerate(run["members"]):
        assert all(x["start"] < x["stepped"] < x["end"] and 1 <= x["steps"] <= 2 for x in rows)
        slow = [x["end"] - x["stepped"] >= 0.9 * link_secs for x in rows]
        assert (all(slow) if worker == 3 else any(slow)) and 0 < idle_share(rows) < 1


def made_up(plan):
    """A run whose exchanges take 0.1 s, but longer after two faults and if it waits, and whose loss falls by round."""
    rows, now, waits = [], 0.0, {16: 0.5, 31: 3.0} if plan.events else {}
    for number in range(1, plan.rounds + 1):
        start, stepped, now = now, now + 1.5, now + 1.5 + waits.get(number, 1.7 if plan.waits else 0.1)
        rows.append({"round": number, "steps": 30, "start": start, "stepped": stepped, "end": now})
    events = [{"kind": x.kind, "member": x.member, "at": rows[x.round]["start"] + 0.7} for x in plan.events]
    curve = [{"at": now, "steps": 1, "loss": 2.0 if plan.system == "undisturbed" else 2.05}]
    return {"members": [rows] * plan.members, "events": events, "curve": curve}


@pytest.mark.parametrize(
    ("table", "column", "expected"),
    [
        (swarm.faults, "longest exchange (s)", ["0.10", "0.50", "3.00", "0.10"]),
        (swarm.slow_link, "idle, fast", ["6%"] * 2),
        (swarm.lateness, "share of the time with waiting", ["0.50"] * 6),
        (swarm.lateness, "loss gap", ["+0.050"] * 6),
    ],
)
def test_the_figures_of_a_made_up_run(tmp_path, table, column, expected):
    assert [row[column] for row in table(Study(tmp_path / "runs.jsonl", made_up))] == expected
