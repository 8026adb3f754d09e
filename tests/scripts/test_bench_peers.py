"""The bench beside PyTorch compares like with like."""

import importlib.util

import pytest

from scripts.bench import peers
from scripts.bench._peers.task import Task


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
def test_both_sides_train_the_same_model():
    contestants = {name: peers.CONTESTANTS["step"][name] for name in ("PyTorch, eager", "ours")}
    theirs, ours = peers.time_steps(Task(2, 128, 257, length=24, batch=2), contestants, turns=1).values()
    assert ours["loss"] == pytest.approx(theirs["loss"], abs=1e-3) and ours["loss"] < 5.3
    assert theirs["ratio"] == [1, 1, 1]


@pytest.mark.parametrize("wrong", [{"cases": ("none",)}, {"turns": 0}])
def test_wrong_settings_start_nothing(wrong):
    with pytest.raises(SystemExit, match=f"{next(iter(wrong))} must be"):
        peers.main(peers.Settings(**wrong))
