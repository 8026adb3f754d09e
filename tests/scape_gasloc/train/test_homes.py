"""Trainers behind routers that translate addresses, with a round trip of 100 ms and 1 % of the packets lost."""

import json

import pytest

from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.report import SUMMARY_FILE, metrics
from tests.scape_gasloc.runs_for_tests import ROOT, python
from tests.scape_gasloc.train.homes import why_not

pytestmark = pytest.mark.long


def run_case(case, out, *flags):
    """Returns what each member printed, and its lines of metrics, once all have ended with the same model."""
    if problem := why_not():
        pytest.skip(problem)
    prepare_stdlib()
    done = python("-m", "tests.scape_gasloc.train.homes_process", case, out, *flags, cwd=ROOT, timeout=1500)
    assert done.returncode == 0, done.stderr
    summaries = {x.parent.name: json.loads(x.read_text()) for x in out.glob(f"*/{SUMMARY_FILE}")}
    (final_loss,) = {summary["validation_loss"] for summary in summaries.values()}
    lines = {name: [x for x in metrics.read(out / name) if "swarm_size" in x] for name in summaries}
    assert all(own[-1]["proposals_on_time"] + own[-1]["proposals_late"] > 0 for own in lines.values())
    assert final_loss < lines["ada"][0]["loss"] - 1
    return {name: " ".join((out / f"{name}.txt").read_text().split()) for name in summaries}, lines


@pytest.mark.weekly
def test_three_homes_train_together_and_survive_a_split(tmp_path):
    told, lines = run_case("split", tmp_path)
    sizes = [x["swarm_size"] for x in lines["cyd"]]
    assert sizes[0] == 3 and 3 in sizes[sizes.index(1) :]
    assert not any("left out" in text or "is refused" in text for text in told.values())


def test_friends_who_listen_behind_closed_ports_meet_through_the_third(tmp_path):
    told, lines = run_case("closed_ports", tmp_path)
    assert any("It stops listening, so that ada passes its messages on" in text for text in told.values())
    assert all(own[-2]["swarm_size"] == 3 for own in lines.values())


@pytest.mark.parametrize("dtype", ["int4", pytest.param("float32", marks=pytest.mark.weekly)])
def test_two_homes_without_an_open_port_meet_at_a_relay(tmp_path, dtype):
    told, _ = run_case("relay", tmp_path, f"--outer.payload_dtype={dtype}")
    assert "bob is in the swarm" in told["ada"] and "ada is in the swarm" in told["bob"]
