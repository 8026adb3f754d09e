"""Makes the optimizer that the settings describe: SCAPE, or one that it is compared with."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

import scape_jax
from _scape_common.typing import Grads, OptState, Params
from scape_gasloc.config import Config, OptimizerConfig, path_predicate
from scape_gasloc.train.schedules import Schedule
from scape_jax.methods import COMPRESS, WHITEN, Stage, chain_with_metadata


def stages_of(config: Config) -> dict[Stage, dict[str, Any]]:
    """Returns what the gradients pass before the optimizer, in that order and with each stage's settings."""
    stages: dict[Stage, dict[str, Any]] = {WHITEN: {}} if config.optimizer.whiten else {}
    if config._bits_in_use:
        backend = "xla" if config.optimizer.implementation == "xla" else None
        stages[COMPRESS] = {"bits": config._bits_in_use, "implementation": backend}
    return stages


def make_optimizer(config: Config, schedule: Schedule, axis_name: str) -> scape_jax.Optimizer:
    """Builds the optimizer that `config.optimizer` describes, communicating over `axis_name`."""
    # With bits, the stage that quantizes does the exchange, and the optimizer itself is local.
    tx = _build_base_optimizer(config, schedule, None if config._bits_in_use else axis_name)
    if config.optimizer.embedding_factor != 1:
        tx = _with_embedding_factor(tx, config.optimizer.embedding_factor)
    for stage, settings in reversed(stages_of(config).items()):  # Each goes before the ones so far.
        tx = chain_with_metadata(stage.build(axis_name=axis_name, **settings), tx)
    return tx.with_fields(exchanges_over=axis_name)


def _with_embedding_factor(tx: Any, factor: float) -> scape_jax.Optimizer:
    """Scales the embedding's updates by `factor` after `tx`, since the kernels accept only one learning rate."""

    def update(grads: Grads, state: OptState, params: Params = None, **extra: Any) -> tuple[Any, Any]:
        updates, state = tx.update(grads, state, params, **extra)
        return updates | {"embed": optax.tree.scale(factor, updates["embed"])}, state

    def scale_step(old: jax.Array, new: jax.Array) -> jax.Array:
        return jnp.where(new == old, old, old + factor * (new - old))  # a skipped step keeps every bit

    def apply(grads: Grads, state: OptState, params: Params, **extra: Any) -> tuple[Any, Any]:
        new, state = tx.apply(grads, state, params, **extra)
        return new | {"embed": jax.tree.map(scale_step, params["embed"], new["embed"])}, state

    return tx.with_fields(update=update, apply=None if tx.apply is None else apply)


def _build_base_optimizer(config: Config, schedule: Schedule, axis_name: str | None) -> Any:
    """Builds the optimizer named by `optimizer.name`, passing it only the settings that it takes."""
    settings = config.optimizer
    # The settings turn something off by 0 or "auto", and the library by None.
    arguments = dataclasses.asdict(settings) | dict(
        weight_decay_mask=decay_mask(settings),
        clip_norm=settings.clip_norm or None,
        axis_name=axis_name,
        skip_spike=settings.skip_spike or None,
        dense=path_predicate(settings.dense),
        density_warmup_steps=config._density_warmup_steps,
        implementation=None if settings.implementation == "auto" else settings.implementation,
    )
    if settings.payload_dtype == "auto":
        del arguments["payload_dtype"]  # each optimizer has its own default
    if settings.name == "scape":
        arguments["block_size"] = settings._scape_block_size
        if settings.skip_nonfinite and settings.finite_check == "kept":
            arguments["skip_nonfinite"] = "kept"
    method = settings._method
    # An optimizer that took over in the middle of the run counts its own steps.
    rate = (lambda count: schedule(count + settings.switched_at)) if settings.switched_at else schedule
    return method.build(rate, **{name: x for name, x in arguments.items() if method.takes(name)})


def decay_mask(config: OptimizerConfig) -> Callable[[Any], Any]:
    """Returns a function from parameters to a tree of bools, which says which leaves decay."""
    excluded = path_predicate(config.no_decay)
    return lambda params: jax.tree_util.tree_map_with_path(
        lambda path, _: not excluded(jax.tree_util.keystr(path, simple=True, separator="/")), params
    )
