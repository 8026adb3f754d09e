"""Scales the tuned settings of whitened `onebit` and SCAPE to a run's width, length and batch (docs/choosing.md)."""

from collections.abc import Collection
from typing import Any

from scape_gasloc.config._config import Config
from scape_gasloc.config._tuned_defaults import _END, _PEAK, _round_to_two_digits

_STEPS, _TOKENS = 1000, 2048  # of the runs that found the rates, and of one of their steps
_SHORTEST = 500  # steps; nothing shorter was measured
_WARMUP = 0.2  # of those runs; a longer one takes no fewer steps for it
_EMBEDDING_RATE = 0.064
_RATE_BY_WIDTH = {"onebit": 0.45, "scape": 0.9}  # the layers' learning rate, times the width


def whitened_defaults(config: Config, chosen: Collection[str] = ()) -> dict[str, Any]:
    """Returns whitening and matching hyperparameters, unless the user's `chosen` settings turn it off or it is no help."""
    optimizer = config.optimizer
    # For SCAPE these defaults were tuned with the paper's rule. The compensated rule takes dense AdamS's instead.
    is_scape = optimizer.name == "scape" and optimizer.rule == "paper"
    opted_out = "optimizer.whiten" in chosen and not optimizer.whiten
    if opted_out or not (is_scape or optimizer.name == "onebit"):
        return {}
    values: dict[str, Any] = {"optimizer.whiten": True}
    if optimizer.name == "onebit":
        values |= _onebit_defaults(config)
    # Rounds want other rates, and a trained model far lower ones.
    if config.outer.name == "none" and not config.checkpoint.parameters_from:
        values |= _learning_rate_defaults(config, chosen)
    return values


def _ties_head(config: Config) -> bool:
    return getattr(config.model.build(), "tied_head", True)


def _is_sparse_onebit(config: Config) -> bool:
    return config.optimizer.name == "onebit" and config.optimizer.density <= 0.25


def _onebit_defaults(config: Config) -> dict[str, Any]:
    lingers = not _ties_head(config)  # a tied head updates every row
    return {
        "optimizer.b1": 0.975 if _is_sparse_onebit(config) else 0.95,
        "optimizer.linger": max(3, round(1 / config.optimizer.density) - 1) if lingers else 0,
    }


def _learning_rate_defaults(config: Config, chosen: Collection[str]) -> dict[str, Any]:
    """Returns the schedule settings. As in muP, the layers' rate falls with the width and the embedding's does not."""
    width, optimizer = config.model.build().width, config.optimizer
    # Relative to the tuned runs, the rate falls as steps^(-1/3) and grows as (tokens per step)^(1/6).
    scale = (_STEPS / max(config.run.steps, _SHORTEST)) ** (1 / 3)
    scale *= (config.tokens_per_step / _TOKENS) ** (1 / 6)
    rate = _RATE_BY_WIDTH[optimizer.name] / width * (2**0.5 if _is_sparse_onebit(config) else 1)
    peak = config.schedule.learning_rate if _PEAK in chosen else _round_to_two_digits(scale * rate)
    end = config.schedule.end_learning_rate
    values: dict[str, Any] = {_PEAK: max(peak, end) if _END in chosen else peak}  # not below the user's end
    # The final rate is never raised, so that a caller who lowers the peak afterwards does not end up below it.
    values[_END] = min(end, _round_to_two_digits(peak / 10))
    warmup = _round_to_two_digits(_WARMUP * min(1, _STEPS / config.run.steps))
    values["schedule.warmup_fraction"] = max(warmup, config.schedule.warmup_fraction)
    # The embedding gets a higher rate and no decay. That rate is far too high for a tied head, and the sharded optimizer
    # supports only one rate.
    if _ties_head(config) or optimizer.sharded or "optimizer.no_decay" in chosen:
        return values
    return values | {
        "optimizer.embedding_factor": _round_to_two_digits(_EMBEDDING_RATE / rate),
        "optimizer.no_decay": (*optimizer.no_decay, "embed"),
    }
