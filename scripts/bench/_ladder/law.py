"""The law: a method's gap to AdamW is a floor, plus a power of parameters, tokens and workers that grows on both sides of
some batch. Without the floor every law would predict a gap of 0 for large runs, whatever had been measured.

Each measured point misses the law by the noise of its seeds and by a misfit of its own, which more seeds do not reduce. This
is a random-effects regression, with the estimate of the misfit by Paule and Mandel. Gaps are fitted as they are and not as
logarithms, because noise makes small ones negative. Bounds come from the profile of the likelihood, since far from the
measured points they are not symmetric.
"""

import dataclasses
import functools
import itertools
import math
import operator
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from scipy import optimize, stats

from scripts.bench._ladder import plan
from scripts.bench._ladder.results import NAMES, Results, cell, millions
from scripts.bench._ladder.run import Run
from scripts.bench._lib.study import Row

TERMS = ("ln A", "α", "β", "γ", "c1", "c2")
CONFIDENCE = 0.95
REACH = (-10.0, 3.0)  # a profile ends at these logarithms of the gap, which mean no gap and a diverged run
# Slopes have a normal prior of this width. It only keeps one finite whose term vanishes after the first point.
PRIOR = 3.0
FLOORS = 5  # for which the bounds are sought, from the lowest that fits to the highest

Points = Mapping[Run, np.ndarray]  # the gaps of a run's seeds


def terms_of(run: Run) -> np.ndarray:
    """The logarithm of the gap is linear in these. Useful batches grow about as the root of the tokens."""
    tokens = run.tokens / (plan.SHORT * plan.BATCH)
    batch = math.log(run.batch / plan.BATCH / math.sqrt(tokens))
    size = math.log(run.size / plan.SMALLEST)
    return np.array([1, size, math.log(tokens), math.log(run.workers / 8), batch, batch**2])


def _least_squares(
    x: np.ndarray, means: np.ndarray, errors: np.ndarray, start: np.ndarray, offset: Any = 0.0
) -> Any:
    """scipy's result for means = exp(x @ slopes + offset); x may lack the constant, which has no prior."""
    prior = np.eye(len(start))[1 - len(TERMS) :] / PRIOR

    def gaps(slopes: np.ndarray) -> np.ndarray:
        return np.exp(np.minimum(x @ slopes + offset, 30.0))  # a wild step of the solver must not overflow

    return optimize.least_squares(
        lambda slopes: np.concatenate([(gaps(slopes) - means) / errors, prior @ slopes]), start,
        lambda slopes: np.vstack([(gaps(slopes) / errors)[:, None] * x, prior]), method="lm", ftol=1e-9, xtol=1e-9,
    )  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Law:
    """The fit to some points, for a given misfit.

    Attributes:
      x, means, seeds: terms, mean gap and number of seeds for each point.
      noise: standard deviation of a gap over seeds.
      misfit: that of a point's true gap around the law.
    """

    x: np.ndarray
    means: np.ndarray
    seeds: np.ndarray
    noise: float
    misfit: float
    _ranges: dict[Run, tuple[float, float]] = dataclasses.field(default_factory=dict, init=False, repr=False)

    @property
    def freedom(self) -> int:
        return len(self.means) - len(TERMS) - 1

    @functools.cached_property
    def t(self) -> float:
        """How many standard errors the bounds are away."""
        return float(stats.t.ppf((1 + CONFIDENCE) / 2, self.freedom))

    @functools.cached_property
    def errors(self) -> np.ndarray:
        return np.sqrt(self.noise**2 / self.seeds + self.misfit**2)

    def _above(self, floor: float) -> Any:
        """The fit of the slopes with this floor."""
        constant = np.eye(len(TERMS))[0] * math.log(self.means.mean())
        return _least_squares(self.x, self.means - floor, self.errors, constant)

    @functools.cached_property
    def floor(self) -> float:
        """The gap that no size or length removes. It is at least 0: the points cannot bound a lead over AdamW."""
        within = (0.0, self.means.mean())
        return optimize.minimize_scalar(lambda floor: self._above(floor).cost, bounds=within).x

    @functools.cached_property
    def best(self) -> Any:
        return self._above(self.floor)

    @property
    def slopes(self) -> np.ndarray:
        """Of TERMS."""
        return self.best.x

    @property
    def slope_errors(self) -> np.ndarray:
        of_floor = np.pad(1 / self.errors, (0, len(self.best.jac) - len(self.errors)))
        jacobian = np.column_stack([self.best.jac, of_floor])
        return np.sqrt(np.diag(np.linalg.pinv(jacobian.T @ jacobian)))[:-1]

    @property
    def _limit(self) -> float:
        """A law still fits the points up to this cost."""
        return self.best.cost + self.t**2 / 2

    @functools.cached_property
    def floor_bounds(self) -> tuple[float, float]:
        def excess(floor: float) -> float:
            return self._above(floor).cost - self._limit

        ends = (0.0, self.means.max() + self.t * self.errors.max())
        low, high = (optimize.brentq(excess, self.floor, x, xtol=1e-6) if excess(x) > 0 else x for x in ends)
        return low, high

    @functools.cached_property
    def _laws_that_fit(self) -> dict[float, np.ndarray]:
        """The best slopes for some floors."""
        return {x: self._above(x).x for x in (self.floor, *np.linspace(*self.floor_bounds, FLOORS))}

    def gap(self, run: Run) -> float:
        return self.floor + math.exp(terms_of(run) @ self.slopes)

    def bounds(self, run: Run, seeds: float = 1) -> tuple[float, float]:
        """Between these the law expects the mean gap of this many new seeds, which may be infinitely many."""
        gap, scatter = self.gap(run), self.t * math.sqrt(self.misfit**2 + self.noise**2 / seeds)
        if run not in self._ranges:
            ends = [self._farthest(run, side, floor) for side in (-1, 1) for floor in self._laws_that_fit]
            self._ranges[run] = min(ends), max(ends)
        low, high = self._ranges[run]
        return gap - math.hypot(gap - low, scatter), gap + math.hypot(high - gap, scatter)

    def _farthest(self, run: Run, side: int, floor: float) -> float:
        """The lowest or highest gap of the run under any law with this floor that still fits the points."""
        terms, slopes = terms_of(run), self._laws_that_fit[floor][1:]
        # The constant is then the logarithm of the run's gap above the floor.
        around = (self.x - terms)[:, 1:]
        inside = terms @ self._laws_that_fit[floor]
        # In growing strides, each from the slopes of the one before: a far start ends in another minimum.
        stride = 0.1
        while stride > 1e-3 and (inside > REACH[0] if side < 0 else inside < REACH[1]):
            found = _least_squares(around, self.means - floor, self.errors, slopes, inside + side * stride)
            if found.cost <= self._limit:
                inside, slopes, stride = inside + side * stride, found.x, 1.5 * stride
            else:
                stride /= 4
        return floor + math.exp(inside)


def fit(points: Points) -> Law | None:
    """None while the points do not vary every term, no point has two seeds, or the method is not behind."""
    x = np.array([terms_of(run) for run in points]).reshape(-1, len(TERMS))
    seeds = np.array([len(gaps) for gaps in points.values()])
    means = np.array([gaps.mean() for gaps in points.values()])
    is_determined = len(points) > len(TERMS) + 1 and np.linalg.matrix_rank(x) == len(TERMS)
    if not is_determined or seeds.max() < 2 or means.mean() <= 0:
        return None
    noise = math.sqrt(sum(gaps.var() * len(gaps) for gaps in points.values()) / (seeds - 1).sum())
    law_of = functools.partial(Law, x, means, seeds, noise)

    def excess(misfit: float) -> float:
        """How far the squared residuals exceed what the fit expects of them."""
        found = law_of(misfit)
        return np.square(found.best.fun[: len(means)]).sum() - found.freedom

    return law_of(optimize.brentq(excess, 0.0, np.linalg.norm(means), rtol=1e-3) if excess(0.0) > 0 else 0.0)


def points_of(results: Results, method: str) -> Points:
    """The runs of a method at the settings of the rule, without those that diverged."""
    runs = (
        *plan.rungs(method),
        *(plan.at_batch(method, batch) for batch in plan.BATCHES),
        *(plan.ruled(method, workers=count) for count in plan.WORKERS),
    )
    return {run: gaps for run in runs if len(gaps := results.gaps(run)) and np.isfinite(gaps).all()}


def laws_of(results: Results) -> dict[str, Law]:
    return {method: found for method in plan.ONEBIT if (found := fit(points_of(results, method)))}


def law(results: Results) -> Iterator[Row]:
    for method, found in laws_of(results).items():
        slopes = zip(TERMS, found.slopes, found.slope_errors, strict=True)
        yield {
            "method": NAMES[method],
            "G": "{:.3f} ({:.3f} .. {:.3f})".format(found.floor, *found.floor_bounds),
            **{term: f"{slope:+.2f} ± {error:.2f}" for term, slope, error in slopes},
            "points": len(found.means),
            "noise of a seed": f"{found.noise:.3f}",
            "misfit": f"{found.misfit:.3f}",
        }


def held_out(results: Results) -> Iterator[Row]:
    """The largest size, and the run with the most tokens, each beside the fit that was made without it."""
    for extent, method in itertools.product(map(operator.attrgetter, ("size", "tokens")), plan.ONEBIT):
        points = points_of(results, method)
        largest = max(map(extent, points), default=0)
        if found := fit({run: gaps for run, gaps in points.items() if extent(run) < largest}):
            for run, gaps in ((run, gaps) for run, gaps in points.items() if extent(run) == largest):
                low, high = found.bounds(run, len(gaps))
                off = gaps.mean() - found.gap(run)
                error = abs((high if off > 0 else low) - found.gap(run)) / found.t
                yield {
                    "method": NAMES[method],
                    "parameters": f"{run.size:g} M",
                    "tokens": millions(run.tokens),
                    "predicted": f"{found.gap(run):+.3f} ({low:+.3f} .. {high:+.3f})",
                    "measured": cell(gaps),
                    "off by, in errors": f"{abs(off) / error:.1f}",
                }


def trend(results: Results) -> Iterator[Row]:
    """A straight line in the logarithm of the size, which unlike the law may rise, or fall below 0.

    It goes through each seed of the short runs, without the smallest model, which is mostly embedding and head.
    """
    for method in plan.ONEBIT:
        found = [(size, gap) for size in plan.SIZES[1:] for gap in results.gaps(plan.ruled(method, size))]
        sizes, gaps = np.array([point for point in found if np.isfinite(point[1])]).reshape(-1, 2).T
        if len(set(sizes)) > 2:
            line = stats.linregress(np.log10(sizes / 500), gaps)
            reach = stats.t.ppf((1 + CONFIDENCE) / 2, len(gaps) - 2) * line.intercept_stderr
            yield {
                "method": NAMES[method],
                "parameters": f"{sizes.min():g} to {sizes.max():g} M",
                "runs": len(gaps),
                "mean gap": cell(gaps),
                "for ten times the size": f"{line.slope:+.3f} ± {line.stderr:.3f}",
                "at 500 M": f"{line.intercept:+.3f} ({line.intercept - reach:+.2f} .. {line.intercept + reach:+.2f})",
            }


def predictions(results: Results) -> Iterator[Row]:
    """The gaps of runs that are not there yet: the mean over seeds, and the most that a single seed may have."""
    full = [("full", plan.full, size) for size in (3.0, 30.0, 134.0, 500.0)]
    for method, found in laws_of(results).items():
        for part, make, size in (("short", plan.ruled, 30.0), *full):
            if not len(results.gaps(run := make(method, size))):
                yield {
                    "method": NAMES[method],
                    "part": part,
                    "parameters": f"{run.size:g} M",
                    "tokens": millions(run.tokens),
                    "batch": f"{run.batch:,}",
                    "gap": "{:+.3f} ({:+.3f} .. {:+.3f})".format(
                        found.gap(run), *found.bounds(run, math.inf)
                    ),
                    "one seed, at most": f"{found.bounds(run)[1]:+.2f}",
                }


TABLES = {table.__name__: table for table in (law, held_out, trend, predictions)}
