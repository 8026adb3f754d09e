"""Adapts each worker's number of local steps, so that nobody waits for stragglers or slow links.

Pure functions on the host. A worker needs its own measurements and one common number, the time that a round should take.
"""

import dataclasses
import math
import statistics
from collections.abc import Sequence

from _scape_common.checks import check_integer, check_number


@dataclasses.dataclass(frozen=True)
class AdaptiveLocalSteps:
    """Chooses H_i = (T - exchange) / step, rounded down and bounded: all workers reach the exchange after T seconds.

    Attributes:
      nominal: H, the local steps of every worker before anything is measured.
      minimum: lower bound, at least 1, and above the delay of a round that has one.
      maximum: upper bound; batches must hold as many steps.
      target_secs: T; None: `common_target` of the first rounds' measurements.
      hysteresis: H_i stays while the exact value is within this fraction of it, so that noise does not change it.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import gasloc_jax
      >>> adapt = gasloc_jax.AdaptiveLocalSteps(nominal=10, maximum=20)
      >>> target_secs = adapt.common_target(step_secs=[0.1, 0.2], exchange_secs=[0.5, 0.5])
      >>> [adapt.choose(10, secs, [0.5], target_secs) for secs in ([0.1], [0.2])]
      [10, 5]
    """

    nominal: int
    minimum: int = 1
    maximum: int = 1000
    target_secs: float | None = None
    hysteresis: float = 0.15

    def __post_init__(self) -> None:
        check_integer("minimum", self.minimum, 1, "Every worker takes at least one step a round.")
        check_integer("nominal", self.nominal, self.minimum, "It must be at least the minimum.")
        check_integer("maximum", self.maximum, self.nominal, "It must be at least the nominal number.")
        if self.target_secs is not None:
            positive = lambda x: 0 < x < math.inf  # noqa: E731
            check_number("target_secs", self.target_secs, "a finite number > 0", positive, "None: measured.")
        fraction = lambda x: 0 <= x < 1  # noqa: E731
        check_number("hysteresis", self.hysteresis, "in [0, 1)", fraction, "Typical: 0.15.")

    def common_target(self, step_secs: Sequence[float], exchange_secs: Sequence[float]) -> float:
        """Returns the round's duration T, which is `target_secs` or the fastest worker's time for `nominal` steps.

        Args:
          step_secs: seconds of one local step of each worker, measured in the first rounds.
          exchange_secs: seconds of one exchange of each worker, without its waiting for peers.

        Raises:
          ValueError: no workers, unequally many numbers, or times that are not finite and >= 0 (steps: > 0).
        """
        if self.target_secs is not None:
            return self.target_secs
        if not step_secs or len(step_secs) != len(exchange_secs):
            raise ValueError(
                f"step_secs and exchange_secs must hold one number for each worker, got {len(step_secs)} and "
                f"{len(exchange_secs)}. Gather both from all workers."
            )
        return min(
            self.nominal * _median_step_secs([step]) + _min_exchange_secs([exchange])
            for step, exchange in zip(step_secs, exchange_secs, strict=True)
        )

    def choose(
        self, current: int, step_secs: Sequence[float], exchange_secs: Sequence[float], target_secs: float
    ) -> int:
        """Returns this worker's number of local steps for the next round.

        Args:
          current: its local steps in the last round.
          step_secs: its seconds for one local step in recent rounds, of which the median counts.
          exchange_secs: its seconds for the exchange in recent rounds, of which the minimum counts: the rest was spent
            waiting for a peer, and a worker that waits should not do less.
          target_secs: T.

        Raises:
          ValueError: no measurements, or times that are not finite and >= 0 (steps, T: > 0).
        """
        check_number(
            "target_secs", target_secs, "a finite number > 0", lambda x: 0 < x < math.inf, "Seconds."
        )
        exact = (target_secs - _min_exchange_secs(exchange_secs)) / _median_step_secs(step_secs)
        exact = min(max(exact, self.minimum), self.maximum)
        if self.minimum <= current <= self.maximum and abs(exact - current) <= self.hysteresis * current:
            return current
        # Down, so that nobody is late; 1e-6 is for quotients such as 0.7 / 0.1, which is 6.999... in floating point.
        return max(self.minimum, math.floor(exact + 1e-6))


def _median_step_secs(secs: Sequence[float]) -> float:
    """Returns the median step time, which a single slow round does not change."""
    _check_secs("step_secs", secs, minimum=math.ulp(0.0))
    return float(statistics.median(secs))


def _min_exchange_secs(secs: Sequence[float]) -> float:
    _check_secs("exchange_secs", secs, minimum=0.0)
    return min(secs)


def _check_secs(name: str, secs: Sequence[float], minimum: float) -> None:
    if not len(secs) or not all(math.isfinite(s) and s >= minimum for s in secs):
        bound = ">= 0" if minimum == 0 else "> 0"
        raise ValueError(
            f"{name} must hold finite times {bound}, got {list(secs)}. Pass each worker's seconds in the last round."
        )
