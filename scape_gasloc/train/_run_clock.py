"""Lets a worker's learning rate follow the run's step, which its batches carry, and not its own count of updates.

A worker that takes fewer local steps, or joins late, would otherwise never finish the schedule.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import gasloc_jax
import scape_jax
from _scape_common.typing import Params
from scape_gasloc.config import AXIS_NAME, Config
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.schedules import Schedule

CLOCK = "run_step"  # optional entry of a batch, int32 (rows,): the run's steps before this one


def spread_steps(start: int, length: int, counts: Sequence[int]) -> np.ndarray:
    """Returns the run's step for each local step, as (max(counts), W). Each worker's steps end with the round's last."""
    return start + np.arange(1, max(counts) + 1)[:, None] * length // np.array(counts) - 1


def clocked_optimizer(config: Config, schedule: Schedule, settling_steps: int) -> scape_jax.Optimizer:
    """Builds an inner optimizer whose `update` and `apply` take the run's step as `now`, or else count their updates.

    The learning rate of a worker that starts late rises for `settling_steps`, while its moments are new.
    """
    plain = make_optimizer(config, schedule, AXIS_NAME)

    def optimizer_at(now: Any) -> Any:
        def rate(updates: jax.Array) -> jax.Array:
            # `updates` is the worker's own count. If it began with the run, that equals `now`, and the factor is 1.
            warmup_factor = jnp.minimum(1.0, (updates + 1) / jnp.minimum(now + 1, settling_steps))
            return schedule(now) * warmup_factor

        return plain if now is None else make_optimizer(config, rate, AXIS_NAME)

    def with_now_argument(name: str) -> Callable[..., Any]:
        return lambda *args, now=None, **extra: getattr(optimizer_at(now), name)(*args, **extra)

    return plain.with_fields(update=with_now_argument("update"), apply=with_now_argument("apply"))


def clocked_step(tx: Any, step_of: Callable[[Any], gasloc_jax.LocalStep]) -> gasloc_jax.LocalStep:
    """Builds a local step that passes the run's step, if the batch has it under CLOCK, to the optimizer as
    `now`.

    `tx` is a `clocked_optimizer`, and `step_of` builds the ordinary local step for an optimizer.
    """
    plain = step_of(tx)

    @functools.wraps(plain.step)
    def step(params: Params, state: Any, batch: dict[str, Any], *share: Any) -> Any:
        if CLOCK not in batch:
            return plain.step(params, state, batch, *share)
        batch = dict(batch)
        now = batch.pop(CLOCK)[0]  # All rows have the same.
        bound = tx.with_fields(
            update=functools.partial(tx.update, now=now), apply=functools.partial(tx.apply, now=now)
        )
        return step_of(bound).step(params, state, batch, *share)

    return plain._replace(step=step)
