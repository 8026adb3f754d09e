"""The law: a method's gap to AdamW is a power of parameters, tokens and workers, and grows on both sides of some batch.

Each measured point misses the law by the noise of its seeds and by a misfit of its own, which more seeds do not reduce. This
is a random-effects regression, with the estimate of the misfit by Paule and Mandel. Gaps are fitted as they are and not as
logarithms, because noise makes small ones negative. Bounds come from the profile of the likelihood, since far from the
measured points they are not symmetric.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from scipy import optimize, stats

from scape_gasloc.config.presets import llama500m_onebit
from scripts.bench import _ladder_plan as plan
from scripts.bench._ladder_results import NAMES, Results, cell, millions
from scripts.bench._ladder_run import Run
from scripts.bench._study import Row

TERMS = ("ln A", "α", "β", "γ", "c1", "c2")
CONFIDENCE = 0.95
REACH = 30.0  # a profile ends where the gap is e ** REACH times the fitted one, or that much smaller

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
    """scipy's result for means = exp(x @ slopes + offset)."""

    def gaps(slopes: np.ndarray) -> np.ndarray:
        return np.exp(np.minimum(x @ slopes + offset, REACH))

    return optimize.least_squares(
        lambda slopes: (gaps(slopes) - means) / errors, start, lambda slopes: (gaps(slopes) / errors)[:, None] * x,
        method="lm", ftol=1e-12, xtol=1e-12,
    )  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Law:
    """A fit.

    Attributes:
      x, means, errors: terms, mean gap and its standard error for each point.
      slopes, slope_errors: of TERMS.
      noise: standard deviation of a gap over seeds.
      misfit: that of a point's true gap around the law.
    """

    x: np.ndarray
    means: np.ndarray
    errors: np.ndarray
    slopes: np.ndarray
    slope_errors: np.ndarray
    noise: float
    misfit: float

    @property
    def t(self) -> float:
        """How many standard errors the bounds are away."""
        return float(stats.t.ppf((1 + CONFIDENCE) / 2, len(self.means) - len(TERMS)))

    def gap(self, run: Run) -> float:
        return math.exp(terms_of(run) @ self.slopes)

    def bounds(self, run: Run, seeds: int = 1) -> tuple[float, float]:
        """Between these the law expects the mean gap of this many new seeds."""
        gap, scatter = self.gap(run), self.t * math.sqrt(self.misfit**2 + self.noise**2 / seeds)
        low, high = (math.hypot(self._farthest(run, side) - gap, scatter) for side in (-1, 1))
        return gap - low, gap + high

    def _farthest(self, run: Run, side: int) -> float:
        """The lowest or highest gap of the run under any law that still fits the points."""
        terms, slopes = terms_of(run), self.slopes[1:]
        around = (self.x - terms)[:, 1:]  # the constant is then the logarithm of the run's gap
        inside = centre = terms @ self.slopes
        limit = _least_squares(around, self.means, self.errors, slopes, centre).cost + self.t**2 / 2
        # In growing strides, each from the slopes of the one before: a far start ends in another minimum.
        stride = 0.1
        while stride > 1e-4 and abs(inside - centre) < REACH:
            found = _least_squares(around, self.means, self.errors, slopes, inside + side * stride)
            if found.cost <= limit:
                inside, slopes, stride = inside + side * stride, found.x, 1.5 * stride
            else:
                stride /= 4
        return math.exp(inside)


def fit(points: Points) -> Law | None:
    """None while the points do not vary every term, no point has two seeds, or the method is not behind."""
    x = np.array([terms_of(run) for run in points]).reshape(-1, len(TERMS))
    seeds, freedom = np.array([len(gaps) for gaps in points.values()]), len(points) - len(TERMS)
    means = np.array([gaps.mean() for gaps in points.values()])
    if freedom < 1 or np.linalg.matrix_rank(x) < len(TERMS) or seeds.max() < 2 or means.mean() <= 0:
        return None
    noise = math.sqrt(sum(gaps.var() * len(gaps) for gaps in points.values()) / (seeds - 1).sum())
    constant = np.eye(len(TERMS))[0] * math.log(means.mean())

    def errors(misfit: float) -> np.ndarray:
        return np.sqrt(noise**2 / seeds + misfit**2)

    def excess(misfit: float) -> float:
        """How far the squared residuals exceed what the fit expects of them."""
        return 2 * _least_squares(x, means, errors(misfit), constant).cost - freedom

    misfit = optimize.brentq(excess, 0.0, np.linalg.norm(means)) if excess(0.0) > 0 else 0.0
    found = _least_squares(x, means, errors(misfit), constant)
    slope_errors = np.sqrt(np.diag(np.linalg.pinv(found.jac.T @ found.jac)))
    return Law(x, means, errors(misfit), found.x, slope_errors, noise, misfit)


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
            **{term: f"{slope:+.2f} ± {error:.2f}" for term, slope, error in slopes},
            "points": len(found.means),
            "noise of a seed": f"{found.noise:.3f}",
            "misfit": f"{found.misfit:.3f}",
        }


def held_out(results: Results) -> Iterator[Row]:
    """The largest size beside the fit that was made without it."""
    for method in plan.ONEBIT:
        points = points_of(results, method)
        largest = max((run.size for run in points), default=0)
        if found := fit({run: gaps for run, gaps in points.items() if run.size < largest}):
            for run, gaps in ((run, gaps) for run, gaps in points.items() if run.size == largest):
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
    """A straight line in the logarithm of the size, which unlike the law may stay level, rise, or fall below 0.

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
    """The gap of one seed in runs that are not there yet."""
    laws = laws_of(results)
    short = [("short", plan.ruled("onebit_d1", size)) for size in (10.0, 30.0)]
    full = [("full", plan.full("onebit_d1", size)) for size in (1.0, 30.0, 134.0, 500.0)]
    recipe = llama500m_onebit()
    of_recipe = Run("onebit_d1", 500.0, recipe.run.steps, recipe.data.global_batch * recipe.data.length)
    for part, run in (*short, *full, (recipe.run.name, of_recipe)):
        if laws and not len(results.gaps(run)):
            yield {
                "run": part,
                "parameters": f"{run.size:g} M",
                "tokens": millions(run.tokens),
                "batch": f"{run.batch:,}",
                **{
                    NAMES[method]: "{:+.3f} ({:+.2f} .. {:+.2f})".format(found.gap(run), *found.bounds(run))
                    for method, found in laws.items()
                },
            }


TABLES = {table.__name__: table for table in (law, held_out, trend, predictions)}
