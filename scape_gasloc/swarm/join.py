"""Builds a swarm membership and its round from a run's settings."""

import dataclasses
from typing import Any

import gasloc_jax
from _scape_common.mesh.shared_mesh import Workers
from scape_gasloc.config import Config, dotted
from scape_gasloc.train.outer import make_round
from scape_gasloc.train.schedules import Schedule

_PER_MEMBER = ("init_std", "dtype", "attention", "remat", "scan_unroll", "loss_chunk")  # of a model
_SETTLING_STEPS = 20  # of a joining member's new moments, during which its learning rate rises


def make_member_round(config: Config, schedule: Schedule, mesh: Workers) -> tuple[Any, gasloc_jax.Round]:
    """Builds a member's inner optimizer and round."""
    return make_round(config, schedule, mesh, make_swarm(config, mesh), _SETTLING_STEPS)


def make_swarm(config: Config, mesh: Workers) -> gasloc_jax.Swarm:
    """Creates this run's membership in the swarm, without opening any connection."""
    outer, model = config.outer, dataclasses.asdict(config.model.build())
    # The terms are the settings that all members must have in common.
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
    del terms["schedule.resumed"]  # members resume from different steps
    try:
        return gasloc_jax.Swarm(
            **config.swarm.arguments(),
            workers=mesh,
            pretrained=bool(config.checkpoint.parameters_from),
            terms=terms,
            tokens_per_step=config.tokens_per_step,
        )
    except ValueError as error:
        # The library's message begins with its argument's name, and is reworded for the trainer's settings.
        message = str(error).removesuffix(".")
        hint = " (--swarm.password_file, --swarm.certificates)" if "on loopback" in message else ""
        owner = "the swarm's " if message.startswith("password ") else "swarm."
        raise ValueError(f"{owner}{message}{hint}.") from None
