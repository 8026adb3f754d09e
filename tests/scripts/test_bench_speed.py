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
    assert float(row["peak memory"]) <= 1 < float(row["operations"])


def test_the_worst_ratios_and_superlinear_growth_are_named(tmp_path):
    def command(name, size, count, secs):
        result = {"part": "commands", "command": name, "size": size, "input": count, "secs": secs}
        return result | {"baseline": {"secs": count}, "revisions": {}}

    results = [command(f"linear {i}", "small", 2, 2 * i) for i in range(1, 6)]
    results += [command("linear 1", "large", 20, 20), command("square", "small", 2, 4)]
    results += [command("square", "large", 20, 400)]
    (tmp_path / "results.jsonl").write_text("\n".join(map(json.dumps, results)))
    speed.main(speed.Settings(out=tmp_path, parts=("commands",)))
    tables = json.loads((tmp_path / "tables.json").read_text())
    assert [float(x["ratio"]) for x in tables["worst"]] == [20, 5, 4, 3, 2]
    assert [(x["of"], x["growth"]) for x in tables["superlinear"]] == [("square", "100.0")]


@long
def test_every_command_and_call_has_a_baseline(tmp_path):
    speed.main(speed.Settings(out=tmp_path, parts=("commands", "calls"), sizes=("small",)))
    rows = json.loads((tmp_path / "tables.json").read_text())["commands"]
    assert {"`export`", "saving", "restoring"} < {x["command"] for x in rows}
