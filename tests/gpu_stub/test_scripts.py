"""The check for a user's GPU runs to its end on a stub card of 8 GB, at smaller sizes."""

import json

import pytest

from tests.helpers import long

pytestmark = long


@pytest.fixture(autouse=True)
def small_card(machine):
    machine.mib, machine.max_work = (
        8000,
        1 << 26,
    )  # leaves out only the copy that the bandwidths are compared with


def test_check_fills_all_its_tables(machine):
    flags = "--ops project_strips apply_pass --repeats 1 --seconds 10000"
    machine.run("-m", "tests.gpu_stub.check_process", *flags.split(), timeout=1500)
    result = json.loads((machine.folder / "gpu_check.json").read_text())
    assert [row["status"] for row in result["checks"]] == ["equal"] * 6
    assert {row["status"] for row in result["bandwidth"]} == {"timed"}
