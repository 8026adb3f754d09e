"""Builds learning rate schedules: a warm-up, followed by cosine decay, a constant, or a plateau and linear decay.

A schedule is called with the optimizer's own count of updates, which does not depend on the number of workers or
micro-batches, and does not grow when a step is skipped. Count c is the (c+1)-th update: the first update of a warm-up of T
steps from 0 uses peak/T, and the last update of the schedule and all later ones use exactly the end value.
Workers with uneven local steps call it with the run's step instead (_run_clock.py).
Sources: cosine arXiv 1608.03983, WSD arXiv 2404.06395.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp

if TYPE_CHECKING:
    from scape_gasloc.config import ScheduleConfig

Schedule = Callable[[Any], Any]
_RESTART_FROM = 0.1  # of the rate
_TINY = 1e-30  # avoids 0 / 0 if the end rate was raised to the peak


def decay_steps(config: ScheduleConfig, steps: int) -> int:
    """Returns the length of the final decay of the "wsd" schedule."""
    return max(1, round(config.decay_fraction * steps))


def make_schedule(config: ScheduleConfig, steps: int) -> Schedule:
    """Returns count -> learning rate (float32) for a run of `steps` optimizer steps."""
    peak, end = config.learning_rate, config.end_learning_rate
    start_step = config.start_step
    # A schedule that starts in the middle of a run begins at the rate of the one before.
    initial_rate = end if start_step else config.warmup_from * peak
    steps = (config.end_step or steps) - start_step
    warmup = config._warmup_steps(steps)

    def after_warmup(update):
        """Returns the learning rate of an update, counted from 1, ignoring the warm-up."""
        if config.name == "constant":
            return jnp.full_like(update, peak)
        if config.name == "cosine":
            progress = (update - warmup) / max(1, steps - warmup)
            return end + (peak - end) * 0.5 * (1 + jnp.cos(jnp.pi * jnp.clip(progress, 0, 1)))
        # What is left is wsd, which keeps the peak until its linear decay.
        decay = min(decay_steps(config, steps), max(1, steps - warmup))
        progress = jnp.clip((update - (steps - decay)) / decay, 0, 1)
        return peak + (end - peak) * progress

    def planned(count):
        update = jnp.asarray(count, jnp.float32) + (1 - start_step)  # counted from 1 at the schedule's start
        rate = after_warmup(update)
        if warmup:
            rising = initial_rate + (peak - initial_rate) * jnp.maximum(update, 0) / warmup
            rate = jnp.where(update < warmup, rising, rate)
        return rate.astype(jnp.float32)

    schedule = _resumed(planned, end, *config.resumed) if config.resumed else planned
    return _restarted(schedule, *config.restarted) if config.restarted else schedule


def _restarted(schedule: Schedule, step: int, warmup: int) -> Schedule:
    """Returns `schedule` with a warm-up after `step`, which hides that a new optimizer's first steps are its longest."""

    def warmed_up(count):
        progress = jnp.clip((jnp.asarray(count, jnp.float32) - step) / warmup, 0, 1)
        return schedule(count) * (_RESTART_FROM + (1 - _RESTART_FROM) * progress)

    return warmed_up


def _resumed(planned: Schedule, end: float, step: float, rate: float, warmup: float) -> Schedule:
    """Returns the schedule of a run that goes on from `rate` at `step`, as `continuation.py` has decided.

    With a `warmup` above 0, it blends into `planned` over that many steps. With 0, it takes the shape of the planned decay
    down to `end`.
    """

    def schedule(count):
        # The optimizer's count lags the run's `step` if it has skipped some.
        count = jnp.maximum(jnp.asarray(count, jnp.float32), step)
        if warmup:
            return rate + (planned(count) - rate) * jnp.minimum((count - step) / warmup, 1)
        # The planned decay is scaled, so that it starts from `rate` and still reaches `end`.
        return end + (planned(count) - end) * (rate - end) / jnp.maximum(planned(step) - end, _TINY)

    return schedule
