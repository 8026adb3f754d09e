"""Trainers behind routers that translate addresses, with a round trip of 100 ms and 1 % of the packets lost."""

import json
import os

import pytest

from scape_gasloc.report import metrics
from scripts.bench._swarm.homes import why_not
from tests.scripts.benches import run_bench

pytestmark = pytest.mark.long


def ran(case, out):
    """What each member printed, and its lines of metrics, once all have ended with the same model."""
    if problem := why_not():
        pytest.skip(problem)
    (out / "work").mkdir()
    (out / "work/compiled").symlink_to(os.environ["JAX_COMPILATION_CACHE_DIR"])
    run_bench("homes", out, "--cases", case, secs=1500)
    rows = json.loads((out / "homes.json").read_text())[case]["members"]
    assert len({row["last validation loss"] for row in rows}) == 1
    assert all(row["on time"] + row["late"] > 0 for row in rows)
    assert rows[0]["last validation loss"] < rows[0]["first loss"] - 1
    work, names = out / "work" / case.replace(" ", "-"), [row["member"] for row in rows]
    told = {name: " ".join((work / f"{name}.txt").read_text().split()) for name in names}
    return told, {name: [x for x in metrics.read(work / name) if "swarm_size" in x] for name in names}


@pytest.mark.weekly
def test_three_homes_train_together_and_survive_a_split(tmp_path):
    told, lines = ran("split", tmp_path)
    sizes = [x["swarm_size"] for x in lines["cyd"]]
    assert sizes[0] == 3 and 3 in sizes[sizes.index(1) :]
    assert not any("left out" in text or "is refused" in text for text in told.values())


def test_friends_who_listen_behind_closed_ports_meet_through_the_third(tmp_path):
    told, lines = ran("closed ports", tmp_path)
    assert any("It stops listening, so that ada passes its messages on" in text for text in told.values())
    assert all(own[-2]["swarm_size"] == 3 for own in lines.values())


@pytest.mark.parametrize("case", ["int4 relay", pytest.param("relay", marks=pytest.mark.weekly)])
def test_two_homes_without_an_open_port_meet_at_a_relay(tmp_path, case):
    told, _ = ran(case, tmp_path)
    assert "bob is in the swarm" in told["ada"] and "ada is in the swarm" in told["bob"]
