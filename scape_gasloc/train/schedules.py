"""Builds learning rate schedules: a warm-up, followed by cosine decay, a constant, or a plateau and linear decay.

A schedule is called with the optimizer's own count of updates, which does not depend on the number of workers or
micro-batches, and does not grow when a step is skipped. Count c is the (c+1)-th update: the first update of a warm-up of T
steps from 0 uses peak/T, and the last update of the schedule and all later ones use exactly the end value.
Workers with uneven local steps call it with the run's step instead (_run_clock.py).
Sources: cosine arXiv 1608.03983, WSD arXiv 2404.06395.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp

if TYPE_CHECKING:
    from scape_gasloc.config import Config, ScheduleConfig

Schedule = Callable[[Any], Any]
_MIN_CHANGE = 0.01  # smaller changes of the rate, relative to it, are not reported


def warmup_steps(config: ScheduleConfig, steps: int) -> int:
    """Returns the number of linear warm-up steps in a run of `steps` steps."""
    return round(config.warmup_fraction * steps)


def decay_steps(config: ScheduleConfig, steps: int) -> int:
    """Returns the length of the final decay of the "wsd" schedule."""
    return max(1, round(config.decay_fraction * steps))


def make_schedule(config: ScheduleConfig, steps: int) -> Schedule:
    """Returns count -> learning rate (float32) for a run of `steps` optimizer steps."""
    peak, end = config.learning_rate, config.end_learning_rate
    first = config.start_step
    # A schedule that starts in the middle of a run begins at the rate of the one before.
    low = end if first else config.warmup_from * peak
    steps = (config.end_step or steps) - first
    warmup = warmup_steps(config, steps)

    def after_warmup(update):
        """Returns the learning rate of an update, counted from 1, ignoring the warm-up."""
        if config.name == "constant":
            return jnp.full_like(update, peak)
        if config.name == "cosine":
            progress = (update - warmup) / max(1, steps - warmup)
            return end + (peak - end) * 0.5 * (1 + jnp.cos(jnp.pi * jnp.clip(progress, 0, 1)))
        decay = min(decay_steps(config, steps), max(1, steps - warmup))
        progress = jnp.clip((update - (steps - decay)) / decay, 0, 1)
        return peak + (end - peak) * progress

    def schedule(count):
        update = jnp.asarray(count, jnp.float32) + (1 - first)
        rate = after_warmup(update)
        if warmup:
            rate = jnp.where(update < warmup, low + (peak - low) * jnp.maximum(update, 0) / warmup, rate)
        return rate.astype(jnp.float32)

    return schedule


def change_of_rate(before: Config, now: Config, step: int) -> str:
    """Describes how new settings change the learning rate of a run that resumes after `step`, and how to avoid that.

    Empty if the rate goes on as before.
    """
    if (before.schedule, before.run.steps) == (now.schedule, now.run.steps):
        return ""
    old, new = (make_schedule(config.schedule, config.run.steps) for config in (before, now))
    last_rate, expected_rate, next_rate = float(old(step - 1)), float(old(step)), float(new(step))
    if math.isclose(expected_rate, next_rate, rel_tol=_MIN_CHANGE):
        return ""
    text = f"learning rate: {next_rate:.3g} in the next step, {last_rate:.3g} in the last one"
    if before.schedule != now.schedule:
        return text
    end = before.schedule.end_step or before.run.steps
    return (
        f"{text}, since the schedule now spans {now.run.steps} steps in place of {end}.\n"
        f"  To let it end as before and stay at {float(old(end)):.3g}: --schedule.end_step {end}\n"
        f"  To warm up and decay again over the steps that are left: --schedule.start_step {step}"
    )
