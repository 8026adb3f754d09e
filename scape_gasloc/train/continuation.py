"""Derives the settings by which a changed run goes on from its checkpoint without a jump.

They follow from the checkpoint's settings and the new ones alone, so a repeated command or a rewind derives them again.
"""

import math
from typing import Any

from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import restarts_optimizer
from scape_gasloc.train.schedules import make_schedule, warmup_steps

_SWITCH, _RESUMED = "optimizer.switched_at", "schedule.resumed"
_RATES = {"schedule.learning_rate", "schedule.end_learning_rate"}
_MIN_CHANGE = 0.01  # smaller changes of the rate, relative to it, need no transition
_MIN_WARMUP = 100  # steps; a schedule may have no warm-up of its own
_RESTART_FROM = 0.1  # of the rate. A new optimizer's first steps are its longest, and its warm-up hides them.


def continuation(before: Config, now: Config, step: int) -> dict[str, Any]:
    """Returns the derived settings of a run that goes on with `now` from checkpoint `step`, which `before` saved."""
    restarts = restarts_optimizer(before, now)
    resumed = _transition(before, update(now, {_RESUMED: ()}), step)
    if restarts:
        rate = _rate(update(now, {_RESUMED: resumed}), step)
        resumed = step, _RESTART_FROM * rate, _warmup_length(now, step)
    return {_SWITCH: step if restarts else before.optimizer.switched_at, _RESUMED: resumed}


def _transition(before: Config, now: Config, step: int) -> tuple[float, ...]:
    """Returns `schedule.resumed`: the step, the rate to start from, and the steps of a warm-up or 0."""
    old, new = dotted(before), dotted(now)
    changed = {key for key in old if key.startswith(("schedule.", "run.steps")) and old[key] != new[key]}
    peak_ratio = now.schedule.learning_rate / before.schedule.learning_rate
    if changed <= {*_RATES, _RESUMED}:  # An earlier transition goes on, in proportion to the peak.
        if not before.schedule.resumed:
            return ()
        since, rate, warmup = before.schedule.resumed
        return since, peak_ratio * rate, warmup
    rate = _rate(before, step)
    # A rate that comes with the new schedule is the one that the user wants.
    if peak_ratio != 1 or math.isclose(rate, _rate(now, step), rel_tol=_MIN_CHANGE):
        return ()
    return step, rate, 0 if _only_decays(before, now, step) else _warmup_length(now, step)


def _only_decays(before: Config, now: Config, step: int) -> bool:
    """Returns whether the rest of the run is a cooldown, whose rate must never rise, rather than an extension."""
    schedule, last = now.schedule, now.schedule.end_step or now.run.steps
    length = last - schedule.start_step
    if step < schedule.start_step + warmup_steps(schedule, length):
        return False
    if step + 1 >= last or _rate(now, step) <= schedule.end_learning_rate:  # no decay is left to scale
        return False
    is_longer = last > (before.schedule.end_step or before.run.steps)
    has_room = _rate(before, step) > (1 + _MIN_CHANGE) * schedule.end_learning_rate
    return not is_longer or (schedule.name != before.schedule.name and has_room)


def _warmup_length(config: Config, step: int) -> int:
    usual = max(_MIN_WARMUP, warmup_steps(config.schedule, config.run.steps))
    return max(1, min(usual, (config.run.steps - step) // 2))


def _rate(config: Config, step: int) -> float:
    """Returns the rate of the update after `step`."""
    return float(make_schedule(config.schedule, config.run.steps)(step))
