"""Builds a swarm membership from a run's settings, and a local step that follows the swarm's step count."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

import gasloc_jax
import scape_jax
from _scape_common.mesh.shared_mesh import Workers
from _scape_common.typing import Params
from scape_gasloc.config import AXIS_NAME, Config, dotted
from scape_gasloc.train.optimizers import make_optimizer, with_methods
from scape_gasloc.train.schedules import Schedule

CLOCK = "swarm_step"  # entry of a batch, int32 (rows,): the swarm's steps before this one
_SETTLING_STEPS = 20  # of a joiner's new moments, during which its learning rate rises
_PER_MEMBER = ("init_std", "dtype", "attention", "remat", "scan_unroll", "loss_chunk")  # of a model


def make_swarm(config: Config, mesh: Workers) -> gasloc_jax.Swarm:
    """Creates the configured swarm membership, without opening any connection."""
    outer, model = config.outer, dataclasses.asdict(config.model.build())
    terms = {
        **{f"model.{key}": value for key, value in model.items() if key not in _PER_MEMBER},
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
    """Builds an inner optimizer whose learning rate follows the swarm's step, passed to `update` and `apply` as `now`.

    A member that joined late or takes fewer steps has made fewer updates than the schedule has steps.
    """

    def optimizer_at(now: jax.Array) -> Any:
        def rate(updates: jax.Array) -> jax.Array:
            return schedule(now) * jnp.minimum(1.0, (updates + 1) / jnp.minimum(now + 1, _SETTLING_STEPS))

        return make_optimizer(config, rate, AXIS_NAME)

    def method(name: str) -> Callable[..., Any]:
        return lambda *args, now, **extra: getattr(optimizer_at(now), name)(*args, **extra)

    return with_methods(make_optimizer(config, schedule, AXIS_NAME), method("update"), method("apply"))


def by_the_clock(tx: Any, step_of: Callable[[Any], gasloc_jax.LocalStep]) -> gasloc_jax.LocalStep:
    """Builds a local step that passes the batch's CLOCK entry to a `clocked_optimizer`."""
    plain = step_of(tx)

    @functools.wraps(plain.step)
    def step(params: Params, state: Any, batch: dict[str, Any], *share: Any) -> Any:
        batch = dict(batch)
        now = batch.pop(CLOCK)[0]
        bound = with_methods(tx, *(f and functools.partial(f, now=now) for f in (tx.update, tx.apply)))
        return step_of(bound).step(params, state, batch, *share)

    return plain._replace(step=step)
