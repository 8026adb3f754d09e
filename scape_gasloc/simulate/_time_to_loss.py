"""Estimates how many steps a method needs for the loss of dense training, and picks the fastest of several runs."""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

from scape_gasloc.config import Config
from scape_gasloc.config._outer_section import _ALL_TO_ALL
from scape_gasloc.simulate._simulate import Prediction
from scape_gasloc.train._overlap import EXTRA_STEPS
from scape_jax.methods import warmup_ends

# Steps to the dense loss over the dense run's, with AdamW in the races of commit 07ad5462, by the steps of a round. All
# runs sent int4, except for gossip's rounds of 5 and 30 in int8.
_ALL_REDUCE_ROUNDS = {1: 1.0, 5: 1.29, 10: 1.32, 30: 1.74}
_GOSSIP_ROUNDS = {1: 1.0, 5: 1.26, 10: 1.38, 15: 1.5, 30: 1.82}
# Two workers, for which gossip is an all-reduce, lost far less with GASLoC.
_TWO_WORKER_ROUNDS = {1: 1.0, 10: 1.09, 30: 1.18}
# The means of AdamW and Muon for onebit and SCAPE's published rule, which stand for all methods of their kind.
_ONE_BIT, _SPARSE = 1.05, 1.37
# The same for SCAPE's rule "compensated", by density and length. Its losses in `scripts/bench/scape_paper.py --tables rules`
# are interpolated over the logarithm of the steps.
_COMPENSATED = {1 / 128: {1000: 1.4, 3000: 1.12, 8000: 1.0}, 0.1: {1000: 1.06, 3000: 1.0, 8000: 1.0}}
ROUND_LENGTHS = (5, 10, 30, 60)
_TIE = 1.02  # predictions closer than this do not justify a method that differs more from dense training


@dataclasses.dataclass(frozen=True)
class Candidate:
    """Holds a run that reaches the loss: the arguments of `train`, the config that they give, and its predicted step."""

    name: str
    arguments: list[str]
    config: Config
    step: Prediction

    @property
    def total_secs(self) -> float:
        """Returns the run's time, with the exchanges that the density warm-up of SCAPE's default rule adds."""
        config = self.config
        extra_exchanges = 0
        if config.optimizer._is_compensated and config.outer.name == "none":
            # The warm-up begins with several exchanges in each step, and drops the extra ones at these steps.
            ends = warmup_ends(round(1 / config.optimizer.density), config._density_warmup_steps)
            extra_exchanges = int(np.minimum(ends, config.run.steps).sum())
        return config.run.steps * self.step.step_secs + extra_exchanges * self.step.exposed_secs


def _sparse_factor(config: Config, steps: int) -> float:
    """Returns how many times `steps` dense steps a sparse method needs for the same loss."""
    optimizer = config.optimizer
    if not optimizer._is_compensated:
        return _SPARSE
    # Interpolate over the logarithm of the steps for each measured density, and then over that of the density.
    by_density = [
        np.interp(math.log(steps), np.log(list(x)), list(x.values())) for x in _COMPENSATED.values()
    ]
    factor = float(np.interp(math.log(optimizer.density), np.log(list(_COMPENSATED)), by_density))
    was_measured = optimizer.density >= min(_COMPENSATED)
    return factor if was_measured else max(factor, _SPARSE)


def steps_to_loss(config: Config, dense_steps: int) -> int:
    """Returns the steps, in whole rounds, that the config's method needs for the loss of `dense_steps` dense ones."""
    optimizer, outer = config.optimizer, config.outer
    factor = 1.0
    if optimizer.name == "onebit" or config._bits_in_use == 1:
        factor = _ONE_BIT
    elif optimizer._method.compresses:
        factor = _sparse_factor(config, dense_steps)
    if outer.name == "none":
        if optimizer.overlap:
            factor *= EXTRA_STEPS
        return round(factor * dense_steps)
    steps = round(factor * _factor_of_rounds(config) * dense_steps)
    return outer.steps_per_round * math.ceil(steps / outer.steps_per_round)


def _factor_of_rounds(config: Config) -> float:
    """Returns how many times the dense steps a run in rounds needs, from measurements by the length of a round."""
    outer = config.outer
    if config.mesh.worker == 2:
        measured = _TWO_WORKER_ROUNDS
    elif outer.name in _ALL_TO_ALL or outer.topology == "complete":
        measured = _ALL_REDUCE_ROUNDS
    elif outer.group_size > 1:  # Groups end nearer to the all-reduce than to gossip, so the mean is cautious.
        measured = {n: (x + _GOSSIP_ROUNDS[n]) / 2 for n, x in _ALL_REDUCE_ROUNDS.items()}
    else:
        measured = _GOSSIP_ROUNDS
    # It is linear in the logarithm of the length between the measurements, and keeps the last slope beyond them.
    log_lengths, factors = np.log(list(measured)), list(measured.values())
    log_length = math.log(outer.steps_per_round * outer.fragments)
    last_slope = np.diff(factors)[-1] / np.diff(log_lengths)[-1]
    return np.interp(log_length, log_lengths, factors) + last_slope * max(0.0, log_length - log_lengths[-1])


def basis_of_steps(candidates: Sequence[Candidate]) -> str:
    """Says on which runs the candidates' steps rest."""
    text = (
        "The steps are estimated from small runs, and may differ for your model: 0.3 M parameters on four workers for "
        "about 1,000 steps, and 1 M for rounds between two workers."
    )
    if any(x.config._bits_in_use == 1 for x in candidates):
        text += " One bit takes the factor of onebit."
    if any(x.config.optimizer._method.compresses and x.config.optimizer.name != "onebit" for x in candidates):
        text += (
            f" SCAPE's published rule at density 0.1 needed {_SPARSE:g} times the dense steps on four workers, on "
            "average over AdamW and Muon, but no more than AdamW in the one run on two workers. The estimate uses the "
            "larger factor for every sparse method, density and number of workers. The exception is "
            "SCAPE's default rule, whose factor is measured by density and length."
        )
    return text


def fastest(candidates: Sequence[Candidate]) -> Candidate:
    """Returns the fastest of candidates that are ordered from the simplest on, or the first that ties with it."""
    best = min(x.total_secs for x in candidates)
    return next(x for x in candidates if x.total_secs <= _TIE * best)
