"""bench_straggler on four real processes with one slow link, small; its table."""

import json

from scripts.bench._links import straggler_report as report
from tests.helpers import long
from tests.scripts.benches import need_links, run_bench


@long
def test_four_process_bench_runs(tmp_path):
    need_links()
    options = "--rounds 4 --every 4 --shares 0.1 --methods gasloc_1peer_adapt --local-steps 2 --mbit 200"
    run_bench("straggler", tmp_path, *options.split())
    (run,) = json.loads((tmp_path / "straggler.json").read_text())["runs"]
    assert [len(rows) for rows in run["rounds"]] == [8] * 4 and len(run["curve"]) == 2
    link_secs = run["bytes_per_round"] * 8 / 20e6
    for worker, rows in enumerate(run["rounds"]):
        assert all(
            start < stepped < exchanged and 1 <= steps <= 2 for start, stepped, exchanged, steps in rows
        )
        # Of four workers two meet the slow link in each round, which holds both back.
        slow = [exchanged - stepped >= 0.9 * link_secs for _, stepped, exchanged, _ in rows]
        assert all(slow) if worker == 3 else any(slow)
    assert 0 < min(run["idle"]) and max(run["idle"]) < 1
    assert (tmp_path / "straggler.png").stat().st_size > 10_000


def test_time_to_target_loss_is_found():
    curve = [[30.0, 1.6], [50.0, 1.5], [60.0, 1.4]]
    assert report.reached({"curve": curve}, 1.5) == 50.0 and report.reached({"curve": curve}, 1.3) is None
