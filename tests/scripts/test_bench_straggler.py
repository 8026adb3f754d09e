"""The bench of the straggler, in a short run on real processes."""

from dataclasses import replace

import pytest

from scripts.bench import straggler
from scripts.bench._lib.study import Study
from tests.helpers import long
from tests.scripts.benches import need_links

pytestmark = pytest.mark.usefixtures("quick_processes")


def test_the_table_has_the_first_time_at_dilocos_final_loss(tmp_path):
    def carry_out(plan):
        losses = (3, 2.5, 2) if plan.system == "diloco" else (2.5, 2, 1.5)
        curve = [{"at": at, "loss": loss} for at, loss in zip((10, 20, 40), losses, strict=True)]
        return {"curve": curve, "members": [[{"start": 0, "stepped": 10, "end": 40, "steps": 30}]]}

    (row,) = straggler.table(Study(tmp_path / "runs.jsonl", carry_out), [0.1], ["gasloc_1peer"])
    assert (row["seconds to DiLoCo's loss"], row["of DiLoCo's time"], row["idle"]) == ("20", "0.50", "75%")


@long
def test_a_slow_link_holds_back_its_worker_and_that_ones_peer():
    need_links()
    plan = straggler.METHODS["gasloc_1peer_adapt"]
    run = straggler.carry_out(replace(plan, links=(200, 200, 200, 20), rounds=8, every=4, local_steps=2))
    assert [len(rows) for rows in run["members"]] == [8] * 4 and len(run["curve"]) == 2
    link_secs = 32 * 108_928 / 20e6
    for worker, rows in enumerate(run["members"]):
        assert all(x["start"] < x["stepped"] < x["end"] and 1 <= x["steps"] <= 2 for x in rows)
        slow = [x["end"] - x["stepped"] >= 0.9 * link_secs for x in rows]
        assert (all(slow) if worker == 3 else any(slow)) and 0 < straggler.idle_share(rows) < 1
