"""Learning rates: first, peak and last value of each shape."""

import jax
import numpy as np
import pytest

from scape_gasloc.config import ScheduleConfig, preset, update
from scape_gasloc.train.continuation import continuation, describe_rates
from scape_gasloc.train.schedules import make_schedule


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


RUN = update(
    preset("tiny"), {"run.steps": 1000, "schedule.learning_rate": 1.0, "schedule.end_learning_rate": 0.1}
)


def resumed(before, step, changes):
    """The settings of a resume, and its rates from the checkpoint on, over the one that the run would have had."""
    now = update(before, changes)
    now = update(now, continuation(before, now, step))
    rates = make_schedule(now.schedule, now.run.steps)(np.arange(step, now.run.steps))
    return now, np.asarray(rates) / float(make_schedule(before.schedule, before.run.steps)(step)), rates[-1]


@pytest.mark.parametrize(
    ("step", "changes"),
    [
        (800, {"schedule.name": "wsd"}),
        (500, {"schedule.name": "wsd"}),
        (800, {"schedule.name": "wsd", "run.steps": 1001}),
        (800, {"schedule.name": "wsd", "run.steps": 2000, "schedule.decay_fraction": 0.6}),
        (500, {"run.steps": 510}),
        (500, {"schedule.end_step": 600}),
    ],
    ids=str,
)
def test_a_cooldown_falls_from_the_checkpoints_rate(step, changes):
    _, rates, last = resumed(RUN, step, changes)
    np.testing.assert_allclose([rates[0], last], [1, 0.1], rtol=0.011)
    assert (np.diff(rates) <= 1e-6).all()


@pytest.mark.parametrize("step", [5, 600, 1000])
@pytest.mark.parametrize(
    "changes", [{}, {"schedule.warmup_fraction": 0.0}, {"schedule.start_step": 600}], ids=str
)
def test_an_extension_warms_up_from_the_checkpoints_rate(step, changes):
    _, rates, last = resumed(RUN, step, {"run.steps": 3000} | changes)
    np.testing.assert_allclose([rates[0], last], [1, 0.1], rtol=0.011)
    assert np.abs(np.diff(rates)).max() < 0.2 and rates.max() > 1.8


def test_a_transition_outlasts_resumes_and_yields_to_a_given_rate():
    cooling, rates, _ = resumed(RUN, 700, {"schedule.name": "wsd"})
    assert resumed(cooling, 750, {})[0] == cooling
    lowered = resumed(cooling, 750, {"schedule.learning_rate": 0.2})[0]
    assert make_schedule(lowered.schedule, 1000)(750) == pytest.approx(0.2)
    assert (
        resumed(RUN, 700, {"schedule.name": "wsd", "schedule.learning_rate": 0.4})[0].schedule.resumed == ()
    )
    assert resumed(RUN, 1000, {"run.steps": 2000, "schedule.end_step": 1000})[0].schedule.resumed == ()
    # After skipped steps, the optimizer's count is behind the checkpoint's step.
    schedule = make_schedule(cooling.schedule, 1000)
    assert schedule(690) == schedule(700) and rates[0] == pytest.approx(1)


@pytest.mark.parametrize("changes", [{"run.steps": 1100}, {"schedule.end_learning_rate": 0.0}], ids=str)
def test_a_changed_cooldown_goes_on_falling(changes):
    rates = resumed(resumed(RUN, 700, {"schedule.name": "wsd"})[0], 900, changes)[1]
    assert rates[0] == pytest.approx(1, rel=0.011) and (np.diff(rates) <= 1e-6).all()


@pytest.mark.parametrize("is_one_command", [False, True])
def test_a_new_optimizer_warms_up_to_the_cooldown(is_one_command):
    cooldown, switch = {"schedule.name": "wsd"}, {"optimizer.name": "adamw"}
    cooling, expected, _ = resumed(RUN, 600, cooldown)
    now, rates, _ = resumed(RUN, 600, cooldown | switch) if is_one_command else resumed(cooling, 600, switch)
    np.testing.assert_allclose(rates, expected * np.minimum(0.1 + 0.009 * np.arange(400), 1), rtol=1e-5)
    assert resumed(now, 650, {})[0] == now


def test_a_schedule_that_starts_again_reaches_its_peak_after_its_own_warmup():
    now = resumed(
        RUN, 600, {"run.steps": 1200, "schedule.start_step": 600, "schedule.warmup_fraction": 0.01}
    )[0]
    assert make_schedule(now.schedule, 1200)(606) == pytest.approx(1, rel=1e-3)
    assert describe_rates(now, 600) == "The learning rate goes on at 0.47, rises to 1, and ends at 0.1."


def test_traced_count_gives_the_same_bits():
    schedule = make_schedule(ScheduleConfig(), 50)
    traced = jax.jit(schedule)
    for count in (0, 1, 7, 49):
        assert traced(np.int32(count)) == schedule(count)
