"""scripts/bench/own_step.py compares steps that train alike, and reads their bytes."""

import pytest

from scripts.bench import own_step
from tests.helpers import long
from tests.quick_compile import quickest_compile  # noqa: F401


@long
def test_all_forms_train_alike_and_send_the_same(monkeypatch):
    monkeypatch.setattr(own_step, "OPTIMIZERS", {"scape": own_step.OPTIMIZERS["scape"]})
    monkeypatch.setattr(own_step.scape_jax, "keep_heap", lambda: None)  # it would last beyond this test
    reference, *others, dense = own_step.main(own_step.Settings(workers=2, rows=1, length=8, repeats=1))[
        "rows"
    ]
    for row in others:
        assert row["last_loss"] == pytest.approx(reference["last_loss"], rel=1e-3)
        assert 0 <= row["sent_bytes"] - reference["wire_bytes"] <= 8
    assert dense["sent_bytes"] > 8 * reference["wire_bytes"]
