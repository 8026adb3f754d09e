"""The table of scripts/bench/finetune.py."""

import json

import pytest

from scripts.bench import finetune
from scripts.bench._lib.study import Study
from scripts.bench.update_docs import RESULTS


def test_a_method_appears_at_its_better_rate_once_it_has_both(tmp_path):
    settings = finetune.Settings(tmp_path)

    def add(method, rate, loss, sent):
        point = finetune.Run(settings.model, method, rate, settings.steps * bool(method))
        result = {"before": 4.0, "loss": loss, "other": 2.5, "bytes": sent}
        Study(tmp_path / "runs.jsonl", lambda _: result).result(point)

    add("", 0.0, 2.0, 0)
    add("AdamW", 3e-4, 3.0, 300)
    add("AdamW", 9e-4, 3.5, 300)
    add("onebit", 1.5e-4, float("nan"), 10)
    assert [row["method"] for row in finetune.table(settings)] == ["before training", "AdamW"]
    add("onebit", 4.5e-4, 3.1, 10)
    before, _, ours = (list(row.values()) for row in finetune.table(settings))
    assert before == ["before training", "", "4.000", "", "2.000", ""]
    assert ours == ["onebit", "0.00045", "3.100", "90 %", "2.500", "1/30"]
    add(finetune.UNTUNED, 3e-4, 3.0, 20)  # which has no second rate
    assert list(finetune.table(settings))[2]["bytes"] == "1/15"


def test_the_table_follows_from_the_committed_runs():
    stored = RESULTS / "finetune"
    rows = list(finetune.table(finetune.Settings(stored)))
    assert {"methods": rows} == json.loads((stored / "tables.json").read_text())


@pytest.mark.parametrize(("settings", "said"), [({"methods": ("x",)}, "must be among"), ({}, "Give --text")])
def test_invalid_settings_are_refused(tmp_path, settings, said):
    with pytest.raises(ValueError, match=said):
        finetune.main(finetune.Settings(tmp_path, **settings))
