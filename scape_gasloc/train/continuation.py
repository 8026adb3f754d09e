"""Derives the settings by which a changed run goes on from its checkpoint without a jump.

They follow from the checkpoint's settings and the new ones alone, so a repeated command or a rewind derives them again.
"""

import dataclasses
import math
from typing import Any

import numpy as np

from scape_gasloc.config import Config, update
from scape_gasloc.config._config import restarts_optimizer
from scape_gasloc.train.schedules import make_schedule

_SWITCH, _RESUMED, _RESTARTED = "optimizer.switched_at", "schedule.resumed", "schedule.restarted"
_MIN_CHANGE = 0.01  # smaller changes of the rate, relative to it, need no transition
_MIN_WARMUP = 100  # steps; a schedule may have no warm-up of its own


def continuation(before: Config, now: Config, step: int) -> dict[str, Any]:
    """Returns the settings that let a resumed run go on smoothly from checkpoint `step`.

    `before` has the checkpoint's settings, and `now` the new ones. The result says where a new optimizer took
    over and how it warms up, and how the learning rate passes from the old schedule to the new one.
    """
    switch = {_SWITCH: before.optimizer.switched_at, _RESTARTED: before.schedule.restarted}
    if restarts_optimizer(before, now):
        switch = {_SWITCH: step, _RESTARTED: (step, _warmup_length(now, step))}
    # A new optimizer's warm-up is a factor on whatever schedule the run has, so the transition does not see it.
    before, now = update(before, {_RESTARTED: ()}), update(now, {_RESTARTED: (), _RESUMED: ()})
    return switch | {_RESUMED: _transition(before, now, step)}


def describe_rates(config: Config, step: int) -> str:
    """Says how the learning rate goes on after `step`."""
    counts = np.linspace(step, max(step, config.run.steps - 1), 1000).round()
    rates = np.asarray(make_schedule(config.schedule, config.run.steps)(counts))
    rise = f", rises to {rates.max():.2g}," if rates.max() > (1 + _MIN_CHANGE) * rates[0] else ""
    return f"The learning rate goes on at {rates[0]:.2g}{rise} and ends at {rates[-1]:.2g}."


def _transition(before: Config, now: Config, step: int) -> tuple[float, ...]:
    """Returns the value of `schedule.resumed`, which leads the learning rate from the schedule `before` to
    that of `now`.

    It is (step, the rate at that step, the steps of a warm-up to the new schedule), or () if no transition is
    needed. A warm-up of 0 steps means that the rate only decays from there.
    """
    if now.schedule.learning_rate != before.schedule.learning_rate:  # A new peak is meant to apply at once.
        return ()
    is_same_schedule = now.schedule == dataclasses.replace(before.schedule, resumed=())
    if is_same_schedule and now.run.steps == before.run.steps:  # An earlier transition then goes on.
        return before.schedule.resumed
    rate = _rate(before, step)
    if math.isclose(rate, _rate(now, step), rel_tol=_MIN_CHANGE):
        return ()
    if _only_decays(before, now, step):
        return step, rate, 0
    return step, rate, _rest_of_warmup(now, step) or _warmup_length(now, step)


def _rest_of_warmup(config: Config, step: int) -> int:
    """Returns how many steps of the schedule's own warm-up come after `step`."""
    return max(0, config._rate_warmup_end - step)


def _only_decays(before: Config, now: Config, step: int) -> bool:
    """Returns whether the learning rate should only decay after `step`, rather than warm up to the new schedule."""
    schedule, last = now.schedule, now.schedule.end_step or now.run.steps
    has_no_decay_left = step + 1 >= last or _rate(now, step) <= schedule.end_learning_rate
    if _rest_of_warmup(now, step) or has_no_decay_left:
        return False
    is_extended = last > (before.schedule.end_step or before.run.steps)
    if not is_extended:
        return True
    # An extended run warms up again, unless it was in a cooldown already or the user asks for another schedule.
    was_cooling = before.schedule.resumed[2:] == (0,)  # an earlier transition with a warm-up of 0 steps
    is_above_end_rate = _rate(before, step) > (1 + _MIN_CHANGE) * schedule.end_learning_rate
    return is_above_end_rate and (was_cooling or schedule.name != before.schedule.name)


def _warmup_length(config: Config, step: int) -> int:
    usual = max(_MIN_WARMUP, config.schedule._warmup_steps(config.run.steps))
    return max(1, min(usual, (config.run.steps - step) // 2))


def _rate(config: Config, step: int) -> float:
    """Returns the rate of the update after `step`."""
    return float(make_schedule(config.schedule, config.run.steps)(step))
