"""The scripts for a user's GPU run to their ends on a stub card of 8 GB, at smaller sizes."""

import json
import math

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
    flags = "--ops project_strips apply_pass --parameters 1 --repeats 1 --seconds 10000"
    machine.run("-m", "tests.gpu_stub.check_process", *flags.split(), timeout=1500)
    result = json.loads((machine.folder / "gpu_check.json").read_text())
    assert [row["status"] for row in result["checks"]] == ["equal"] * 6
    for table in ("update", "bandwidth"):
        assert {row["status"] for row in result[table]} == {"timed"}


@pytest.mark.weekly
def test_hour_checks_and_trains(machine):
    assert "All runs were tried." in machine.run(
        "-m", "tests.gpu_stub.hour_process", "compress", "gasloc", timeout=1500
    )
    result = json.loads((machine.folder / "hour/gpu_hour.json").read_text())
    assert "equal" in result["kernels"]["verdict"] and (machine.folder / "hour/gpu_hour.png").exists()
    assert [run["loss"] < math.log(257) for run in result["runs"].values()] == [True, True]
