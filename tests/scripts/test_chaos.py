"""scripts/bench/chaos.py: faults of drawn kinds, and the losses of the undisturbed run at the end."""

import json

import pytest

from scripts.bench import chaos
from scripts.bench._chaos import swarm
from tests.helpers import long
from tests.scripts.benches import need_links

pytestmark = pytest.mark.usefixtures("quick_processes")


@long
@pytest.mark.parametrize(
    "kinds", [("flip a bit",), pytest.param(("kill one", "flip a bit"), marks=pytest.mark.weekly)], ids=len
)
def test_a_run_survives_faults_bit_for_bit(tmp_path, kinds):
    settings = chaos.Settings(
        out=tmp_path, faults=len(kinds), processes=2, kinds=kinds, steps_between=8, seed=1
    )
    result = chaos.main(settings)
    # Runs in rounds log every second step, and all of these are compared.
    assert result["different"] == [] and result["compared"] >= result["faults"][-1]["step"] // 2 > 0
    assert [f["as_documented"] for f in result["faults"]] == [True] * len(kinds), result["faults"]
    assert {f["kind"] for f in result["faults"]} == set(settings.kinds)
    for fault in result["faults"]:
        if fault["kind"] == "kill one":
            assert fault["lost_steps"] <= 2 * settings.checkpoint_every  # one may have been under way
    assert json.loads((tmp_path / "chaos.json").read_text()) == result
    assert result["kept"] and not (tmp_path / "work").exists()


@pytest.mark.weekly
def test_a_swarm_continues(tmp_path, monkeypatch):
    """The verdicts on time and loss belong to the long run."""
    need_links()
    monkeypatch.setattr(swarm, "ROUND_SECS", 1.0)
    result = chaos.main(
        chaos.Settings(out=tmp_path, method="swarm", faults=2, minutes=1.5, kinds=("kill", "stop"))
    )
    assert sorted((x["kind"], x["as_documented"]) for x in result["faults"]) == [
        ("kill", True),
        ("stop", True),
    ]
    assert len(result["losses"]) == 4 and len(set(result["losses"])) == 1 and len(result["undisturbed"]) == 3


def test_a_swarms_verdicts_can_fail():
    good = {"faults": [{"as_documented": True}], "longest_round_secs": 2.5, "losses": [1.9] * 4}
    good |= {"method": "swarm", "undisturbed": [1.88, 1.7, 2.1], "bad_checkpoints": 0}
    good["proposals"] = {"mixed": 1001, "limited": 0, "refused": 1}
    bad = {"faults": [{"as_documented": False}], "longest_round_secs": 9.0, "losses": [1.9, 1.95]}
    bad |= {"bad_checkpoints": 1, "proposals": good["proposals"] | {"refused": 2}}
    assert all(chaos.verdicts(good).values()) and not any(chaos.verdicts(good | bad).values())
