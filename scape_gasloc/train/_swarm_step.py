"""What a run's settings mean for a member of a swarm: its terms, and a local step that follows the swarm's clock."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax.numpy as jnp

import gasloc_jax
import scape_jax
from _scape_common.mesh.shared_mesh import Workers
from scape_gasloc.config import AXIS_NAME, Config, dotted
from scape_gasloc.train.optimizers import make_optimizer, with_methods
from scape_gasloc.train.schedules import Schedule

CLOCK = "swarm_step"  # entry of a batch, int32 (rows,): the swarm's steps before this one
_SETTLING_STEPS = 20  # of a joiner's new moments, during which its learning rate rises
_OWN_CHOICE = ("init_std", "dtype", "attention", "remat", "scan_unroll", "loss_chunk")  # of a model


def make_swarm(config: Config, mesh: Workers) -> gasloc_jax.Swarm:
    """The membership that the settings describe, which opens nothing yet."""
    outer, model = config.outer, dataclasses.asdict(config.model.build())
    terms = {
        **{f"model.{key}": value for key, value in model.items() if key not in _OWN_CHOICE},
        **dotted(config.schedule, "schedule."),
        "run.steps": config.run.steps,
        "run.seed": config.run.seed,
        "outer.local_steps": outer.steps_per_round,
        "outer.name": outer.name,
        "outer.learning_rate": outer.learning_rate,
        "outer.momentum": outer.momentum_in_use,
    }
    try:
        return gasloc_jax.Swarm(
            **config.swarm.arguments(),
            workers=mesh,
            pretrained=bool(config.checkpoint.parameters_from),
            terms=terms,
            tokens_per_step=config.tokens_per_step,
        )
    except ValueError as error:
        hint = " (--swarm.password_file, --swarm.certificates)" * ("on loopback" in str(error))
        owner = "the swarm's " if str(error).startswith("password ") else "swarm."
        raise ValueError(f"{owner}{str(error).removesuffix('.')}{hint}.") from None


def clocked_optimizer(config: Config, schedule: Schedule) -> scape_jax.Optimizer:
    """The inner optimizer whose `update` and `apply` take `now`, the swarm's step, by which the learning rate goes.

    A member that joined late or takes fewer steps has made fewer updates than the schedule has steps.
    """

    def at(now: Any) -> Any:
        def rate(updates: Any) -> Any:
            return schedule(now) * jnp.minimum(1.0, (updates + 1) / jnp.minimum(now + 1, _SETTLING_STEPS))

        return make_optimizer(config, rate, AXIS_NAME)

    def method(name: str) -> Callable[..., Any]:
        return lambda *args, now, **extra: getattr(at(now), name)(*args, **extra)

    return with_methods(make_optimizer(config, schedule, AXIS_NAME), method("update"), method("apply"))


def by_the_clock(tx: Any, step_of: Callable[[Any], gasloc_jax.LocalStep]) -> gasloc_jax.LocalStep:
    """The local step that gives the batch's CLOCK to a `clocked_optimizer`."""
    plain = step_of(tx)

    @functools.wraps(plain.step)
    def step(params: Any, state: Any, batch: dict[str, Any], *share: Any) -> Any:
        batch = dict(batch)
        now = batch.pop(CLOCK)[0]
        bound = with_methods(tx, *(f and functools.partial(f, now=now) for f in (tx.update, tx.apply)))
        return step_of(bound).step(params, state, batch, *share)

    return plain._replace(step=step)
