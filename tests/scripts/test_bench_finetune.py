"""The table of scripts/bench/finetune.py."""

from scripts.bench import finetune
from scripts.bench._lib.study import Study


def test_a_method_appears_at_its_better_rate_once_it_has_both(tmp_path):
    study = Study(tmp_path / "runs.jsonl")

    def add(method, rate, loss, sent):
        result = {"before": 4.0, "loss": loss, "other": 2.5, "bytes": sent}
        Study(study.journal, lambda _: result).result(finetune.Run(method, rate))

    add("", 0.0, 2.0, 0)
    add("AdamW", 3e-4, 3.0, 300)
    add("AdamW", 9e-4, 3.5, 300)
    add("onebit", 1.5e-4, float("nan"), 10)
    assert [row["method"] for row in finetune.table(study)] == ["before training", "AdamW"]
    add("onebit", 4.5e-4, 3.1, 10)
    before, _, ours = (list(row.values()) for row in finetune.table(study))
    assert before == ["before training", "", "4.000", "", "2.500", ""]
    assert ours == ["onebit", "0.00045", "3.100", "90 %", "2.500", "1/30"]
