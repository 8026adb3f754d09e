"""The speed benchmark measures a method beside its baseline, and resumes."""

import json

import pytest

from scripts.bench import speed
from tests.helpers import long


def test_an_unknown_method_is_refused(tmp_path):
    with pytest.raises(ValueError, match="methods must be among"):
        speed.main(speed.Settings(out=tmp_path, methods=("adam",)))


@long
def test_a_method_is_measured_once(tmp_path):
    for _ in range(2):
        speed.main(speed.Settings(out=tmp_path, parts=("Linen",), sizes=("small",), methods=("onebit",)))
    (row,) = json.loads((tmp_path / "tables.json").read_text())["steps"]
    assert (row["leaves"], row["method"]) == (39, "onebit")
    assert float(row["peak memory"]) < 1 < float(row["operations"])
