"""The bench beside PyTorch compares like with like."""

import importlib.util

import pytest

from scripts.bench import peers
from scripts.bench._peers.task import Task


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
def test_both_sides_train_the_same_model():
    contestants = {name: peers.CONTESTANTS[name] for name in ("PyTorch, eager", "ours")}
    theirs, ours = peers.time_steps(Task(2, 128, 257, length=24, batch=2), contestants, turns=1).values()
    assert ours["loss"] == pytest.approx(theirs["loss"], abs=1e-3) and ours["loss"] < 5.3
    assert theirs["ratio"] == [1, 1, 1]


@pytest.mark.parametrize("wrong", [{"cases": ("none",)}, {"turns": 0}])
def test_wrong_settings_start_nothing(wrong):
    with pytest.raises(SystemExit, match=f"{next(iter(wrong))} (must be|.* match no case)"):
        peers.main(peers.Settings(**wrong))


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs make ecosystem")
def test_the_hooks_are_timed_over_a_slow_link():
    try:
        secs = peers.measure_hook(Task(1, 256, 257, length=8, batch=1, processes=2, form="step"), turns=1)
    except SystemExit as error:
        if "links of a known speed" not in str(error):
            raise
        pytest.skip(str(error))
    assert secs["bfloat16"][0] > 16 * 12 * 256**2 / 25e6 and len(secs["compress"]) == 1
