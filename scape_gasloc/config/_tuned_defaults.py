"""Scales the best benchmarked hyperparameters (docs/benchmarks) to a run's width, length, batch and rounds."""

from collections.abc import Collection
from typing import Any

from gasloc_jax.stability import complete_step, stability_of
from scape_gasloc.config._config import Config
from scape_gasloc.config._outer_optimizer import make_outer

_STEPS, _TOKENS = 1000, 2048  # of the runs that found the rates, and of one of their steps
_SHORTEST = 500  # steps; nothing shorter was measured
_WARMUP = 0.2  # of those runs; a longer one takes no fewer steps for it
_EMBEDDING_RATE = 0.064
_RATE_BY_WIDTH = {"onebit": 0.45, "scape": 0.9}  # the layers' learning rate, times the width
_SHORT_ROUND = 4  # local steps; with int4 and one peer, about 1/50 of the bytes of dense training
OUTER_STEP = _RATE, _MOMENTUM = "outer.learning_rate", "outer.momentum"
_MANY = 256  # workers or groups. More change the limit of stability little, and take long to analyse.
PICKED_FOR = ("gasloc", "diloco")
_PEAK, _END = "schedule.learning_rate", "schedule.end_learning_rate"
# docs/benchmarks/gossip.md has the measurements behind the outer learning rate and momentum.
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.8, 0.9)
# Fewest local steps -> the highest momentum. In short rounds it only stacks on that of the inner optimizer.
_MAX_MOMENTUM = {1: 0.3, 2: 0.5, 4: 0.7, 10: 0.8, 30: 0.9}
SCALING_RULE = "this width and length, by the rule of Complete(d)P (arXiv 2512.22382)"
_HIGHEST_RATE, _LONGEST_WARMUP = 3e-3, 0.1  # of the papers' configurations


def scaled_schedule(config: Config, base: Config, chosen: Collection[str]) -> dict[str, float]:
    """Returns the schedule of `base` for the width, batch and tokens of `config`, or {} if that leaves it as it is.

    The rate goes with sqrt(batch / tokens) / width, and batch / tokens is 1 / steps.
    """
    shorter = base.run.steps / config.run.steps
    factor = shorter**0.5 * base.model.build().width / config.model.build().width
    if factor == 1:
        return {}
    schedule = base.schedule
    peak = min(_round_to_two_digits(factor * schedule.learning_rate), _HIGHEST_RATE)
    end = _round_to_two_digits(schedule.end_learning_rate * peak / schedule.learning_rate)
    values = {_PEAK: max(peak, config.schedule.end_learning_rate) if _END in chosen else peak, _END: end}
    if shorter > 1:  # A higher rate needs no fewer steps to warm up.
        values["schedule.warmup_fraction"] = min(
            _round_to_two_digits(shorter * schedule.warmup_fraction), _LONGEST_WARMUP
        )
    return values


def whitened_defaults(config: Config, chosen: Collection[str] = ()) -> dict[str, Any]:
    """Returns whitening and matching hyperparameters, unless the user's `chosen` settings turn it off or it is no help."""
    optimizer = config.optimizer
    # The rates were fitted to the published rule. Ours takes dense AdamS's.
    is_scape = optimizer.name == "scape" and optimizer.rule == "paper"
    opted_out = "optimizer.whiten" in chosen and not optimizer.whiten
    if opted_out or not (is_scape or optimizer.name == "onebit"):
        return {}
    values = {"optimizer.whiten": True} | ({} if is_scape else _onebit_defaults(config))
    # Rounds want other rates, and a trained model far lower ones.
    if config.outer.name == "none" and not config.checkpoint.parameters_from:
        values |= _learning_rate_defaults(config, chosen)
    return values


def gossip_defaults(config: Config, chosen: Collection[str]) -> dict[str, Any]:
    """Returns the best gossip settings for `gasloc-demo` that do not conflict with the user's `chosen` ones.

    The schedule and the rounds do not follow the inner optimizer, which each member run may choose for itself.
    """
    outer = config.outer
    if outer.name == "none":
        return {}
    values: dict[str, Any] = {_PEAK: 0.0028, "schedule.warmup_fraction": _WARMUP}
    # SPICE has no int4, and on the complete graph it would change DAdam's rule. int8 is too coarse for fine-tuning.
    if outer.payload_density == 1 and not ("dadam" in outer.name and outer.topology == "complete"):
        values["outer.payload_dtype"] = "int4"
    if config.optimizer.name == "adamw":
        values |= {"optimizer.whiten": True, "optimizer.b2": 0.999, "optimizer.weight_decay": 0.01}
    if outer.name != "dadam" and not outer.delay and outer.fewest_steps <= _SHORT_ROUND:
        values["outer.local_steps"] = _SHORT_ROUND
    # With more workers, or with a step that was meant for pairs, this graph may drive the workers apart.
    is_stable = config.mesh.worker <= 16 and not any(key in chosen for key in OUTER_STEP)
    if outer.name == "gasloc" and is_stable and outer.payload_density == 1 and not config._is_member:
        values["outer.topology"] = "exponential"
    return values


def outer_step(config: Config, chosen: Collection[str] = ()) -> dict[str, float]:
    """Returns an outer step that suits the rounds and the graph. It keeps a rate or momentum that the user has `chosen`."""
    outer, size = config.outer, config.outer.group_size
    if outer.name not in (*PICKED_FOR, "noloco"):
        return {}
    optimizer = make_outer(config)
    # All member runs must pick the same, however many they are.
    workers = _MANY if config._is_member else min(config.mesh.worker, _MANY * size)
    if outer.name == "noloco" and (stability := stability_of(optimizer)):
        momentum = stability.stable_momentum(optimizer.pool(workers), outer.momentum_in_use)
        return {_MOMENTUM: momentum} if momentum < outer.momentum_in_use else {}
    chosen_rate = outer.learning_rate if _RATE in chosen else None
    chosen_momentum = outer.momentum if _MOMENTUM in chosen else None
    preferred_momentum = momentum_for(outer.steps_per_round * outer.fragments, config.run.steps)
    rate, momentum = complete_step(optimizer.mixer, workers, chosen_rate, chosen_momentum, preferred_momentum)
    return {_RATE: rate, _MOMENTUM: momentum}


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
    # The final rate is never raised, so that a caller who lowers the peak afterwards does not end up below it.
    values: dict[str, Any] = {_PEAK: max(peak, end)} if _END in chosen else {_PEAK: peak}
    values[_END] = min(end, _round_to_two_digits(peak / 10))
    warmup = _round_to_two_digits(_WARMUP * min(1, _STEPS / config.run.steps))
    values["schedule.warmup_fraction"] = max(warmup, config.schedule.warmup_fraction)
    # The embedding's rate is far too high for a head. The owners of sharded parameters have only one rate.
    if _ties_head(config) or optimizer.sharded or "optimizer.no_decay" in chosen:
        return values
    return values | {
        "optimizer.embedding_factor": _round_to_two_digits(_EMBEDDING_RATE / rate),
        "optimizer.no_decay": (*optimizer.no_decay, "embed"),
    }


def _round_to_two_digits(x: float) -> float:
    return float(f"{x:.2g}")


def momentum_for(local_steps: int, steps: int) -> float:
    """Returns the highest outer momentum that suits the round length and decays within the run.

    A momentum m lasts 1 / (1 - m) rounds, and keeps pushing when the inner rate has fallen. It also makes each step that
    much longer, which a run with a short warm-up does not bear.
    """
    highest = max(momentum for fewest, momentum in _MAX_MOMENTUM.items() if local_steps >= fewest)
    # The run must last 7 times the momentum's memory. Above 0.3, it must also have 200 steps for each round of that memory.
    limit = min(highest, 1 - 7 * local_steps / steps, max(0.3, 1 - 200 / steps))
    return max((momentum for momentum in MOMENTA if momentum <= round(limit, 6)), default=0.0)
