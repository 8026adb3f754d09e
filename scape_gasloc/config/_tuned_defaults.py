"""Derives the learning rate from a run's width and length, and the outer step from its rounds."""

from collections.abc import Collection

from gasloc_jax.stability import complete_step, stability_of
from scape_gasloc.config._config import Config
from scape_gasloc.config._outer_optimizer import make_outer

OUTER_STEP = _RATE, _MOMENTUM = "outer.learning_rate", "outer.momentum"
_MANY = 256  # workers or groups. More change the limit of stability little, and take long to analyse.
PICKED_FOR = ("gasloc", "diloco")
_PEAK, _END = "schedule.learning_rate", "schedule.end_learning_rate"
# The outer step is fitted to runs of eight workers and 0.1 M parameters (docs/benchmarks/gossip.md of commit 07ad5462).
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.8, 0.9)
# Fewest local steps -> the highest momentum. In short rounds it only stacks on that of the inner optimizer.
_MAX_MOMENTUM = {1: 0.3, 2: 0.5, 4: 0.7, 10: 0.8, 30: 0.9}
SCALING_RULE = "this width and length, by the rule of Complete(d)P (arXiv 2512.22382)"
_HIGHEST_RATE, _LONGEST_WARMUP = 3e-3, 0.1  # of the papers' configurations


def scaled_schedule(config: Config, base: Config, chosen: Collection[str]) -> dict[str, float]:
    """Scales the learning rates of the preset `base` to the width and steps of `config`, and returns the changed settings.

    The rate is proportional to 1 / (width * sqrt(steps)). `chosen` has the settings that the user gave.
    """
    shortening = base.run.steps / config.run.steps
    factor = shortening**0.5 * base.model.build().width / config.model.build().width
    if factor == 1:
        return {}
    schedule = base.schedule
    peak = min(_round_to_two_digits(factor * schedule.learning_rate), _HIGHEST_RATE)
    end = _round_to_two_digits(schedule.end_learning_rate * peak / schedule.learning_rate)
    if _END in chosen:  # The peak must not be below the user's end rate.
        peak = max(peak, config.schedule.end_learning_rate)
    values = {_PEAK: peak, _END: end}
    if shortening > 1:  # A higher rate needs no fewer steps to warm up.
        warmup = _round_to_two_digits(shortening * schedule.warmup_fraction)
        values["schedule.warmup_fraction"] = min(warmup, _LONGEST_WARMUP)
    return values


def outer_step(config: Config, chosen: Collection[str] = ()) -> dict[str, float]:
    """Returns an outer step that suits the rounds and the graph. It keeps a rate or momentum that the user has `chosen`."""
    outer, group_size = config.outer, config.outer.group_size
    if outer.name not in (*PICKED_FOR, "noloco"):
        return {}
    optimizer = make_outer(config)
    # Runs that train together must all pick the same step without knowing their number, so they assume many.
    workers = _MANY if config._has_other_runs else min(config.mesh.worker, _MANY * group_size)
    # NoLoCo keeps its rate, and only gets a lower momentum where its own would be unstable.
    if outer.name == "noloco" and (stability := stability_of(optimizer)):
        momentum = stability.stable_momentum(optimizer.pool(workers), outer.momentum_in_use)
        return {_MOMENTUM: momentum} if momentum < outer.momentum_in_use else {}
    chosen_rate = outer.learning_rate if _RATE in chosen else None
    chosen_momentum = outer.momentum if _MOMENTUM in chosen else None
    preferred_momentum = momentum_for(outer.steps_per_round * outer.fragments, config.run.steps)
    rate, momentum = complete_step(optimizer.mixer, workers, chosen_rate, chosen_momentum, preferred_momentum)
    return {_RATE: rate, _MOMENTUM: momentum}


def _round_to_two_digits(x: float) -> float:
    return float(f"{x:.2g}")


def momentum_for(local_steps: int, steps: int) -> float:
    """Returns the highest of `MOMENTA` that suits rounds of `local_steps` in a run of `steps`.

    A momentum m remembers 1 / (1 - m) rounds, so in a short run it keeps pushing when the inner rate has fallen. It also
    makes each outer step that many times as long, which a short warm-up does not bear. The limits are empirical.
    """
    by_round_length = max(momentum for fewest, momentum in _MAX_MOMENTUM.items() if local_steps >= fewest)
    by_rounds = 1 - 7 * local_steps / steps  # The run has at least 7 times as many rounds as are remembered.
    by_steps = max(0.3, 1 - 200 / steps)  # Above 0.3, it has 200 steps for each round that is remembered.
    limit = round(min(by_round_length, by_rounds, by_steps), 6)  # so that 0.69999999 does not exclude 0.7
    return max((momentum for momentum in MOMENTA if momentum <= limit), default=0.0)
