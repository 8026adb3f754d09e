"""Learning rates: first, peak and last value of each shape."""

import re

import jax
import numpy as np
import pytest

from scape_gasloc.config import ScheduleConfig, preset, update
from scape_gasloc.train.schedules import change_of_rate, make_schedule


def rates(name, steps=100, **changes):
    values = dict(learning_rate=1.0, end_learning_rate=0.1, warmup_fraction=0.1, decay_fraction=0.2)
    config = ScheduleConfig(name=name, **(values | changes))
    return np.array([float(make_schedule(config, steps)(count)) for count in range(steps + 1)])


@pytest.mark.parametrize("name", ["cosine", "constant", "wsd"])
def test_warmup_is_linear_and_ends_at_the_peak(name):
    np.testing.assert_allclose(rates(name)[:10], np.arange(1, 11) / 10, rtol=1e-6)


def test_cosine_reaches_the_end_value_in_the_last_step():
    values = rates("cosine")
    assert values[99] == values[100] == np.float32(0.1)
    assert np.all(np.diff(values[9:100]) < 0)
    # half-way between update 10 (the peak) and update 100
    np.testing.assert_allclose(values[54], 0.55, rtol=1e-6)


def test_wsd_is_flat_then_linear():
    values = rates("wsd")
    assert np.all(values[9:80] == 1.0)
    np.testing.assert_allclose(values[80:100], 1 - 0.9 * np.arange(1, 21) / 20, rtol=1e-6)
    assert values[100] == values[99]


def test_constant_stays():
    assert np.all(rates("constant")[9:] == 1.0) and np.all(rates("constant", warmup_fraction=0.0) == 1.0)


@pytest.mark.parametrize("name", ["cosine", "constant", "wsd"])
def test_shortest_runs_are_finite(name):
    for steps in (1, 2, 3):
        values = rates(name, steps=steps, warmup_fraction=0.5)
        assert np.all(np.isfinite(values)) and np.all(values > 0)


@pytest.mark.parametrize("name", ["cosine", "wsd"])
def test_more_steps_at_the_end_rate_or_with_a_schedule_of_their_own(name):
    before = rates(name)
    kept = rates(name, steps=200, end_step=100)
    np.testing.assert_array_equal(kept[:100], before[:100])
    np.testing.assert_allclose(kept[100:], 0.1, rtol=1e-6)
    anew = rates(name, steps=200, start_step=100)[100:200]
    np.testing.assert_allclose(
        anew[:10], 0.1 + 0.09 * np.arange(1, 11), rtol=1e-6
    )  # from where the first one ended
    np.testing.assert_allclose(anew[10:], before[10:100], rtol=1e-5)


def test_what_more_steps_do_to_the_learning_rate_is_reported():
    """With the flags that give another one."""
    changes = {"run.steps": 100, "schedule.learning_rate": 1e-3, "schedule.end_learning_rate": 1e-4}
    before = update(preset("tiny"), changes)
    longer = update(before, {"run.steps": 200})
    told = change_of_rate(before, longer, 100)
    assert "0.00062 in the next step, 0.0001 in the last one" in told
    for flag in re.findall(r"--(\S+ \d+)", told):
        other = update(longer, dict([flag.split()]))
        first = float(make_schedule(other.schedule, 200)(100))
        assert 0.99e-4 < first < 2e-4
    assert len(re.findall("--", told)) == 2
    assert change_of_rate(before, before, 50) == ""
    assert change_of_rate(before, update(longer, {"schedule.end_step": 100}), 100) == ""
    assert "--" not in change_of_rate(before, update(before, {"schedule.learning_rate": 1e-2}), 50)


def test_traced_count_gives_the_same_bits():
    schedule = make_schedule(ScheduleConfig(), 50)
    traced = jax.jit(schedule)
    for count in (0, 1, 7, 49):
        assert traced(np.int32(count)) == schedule(count)
