"""The finished runs of a ladder, compared seed by seed. A run that is not there yet leaves an empty cell."""

import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from scripts.bench._ladder.plan import at_best_rate, ruled
from scripts.bench._ladder.run import Run
from scripts.bench._lib.study import with_error

NAMES = {
    "adamw": "AdamW", "onebit_d1": "onebit, d = 1", "onebit_d0.25": "onebit, d = 0.25", "lion": "Distributed Lion",
    "diloco": "DiLoCo", "diloco_int1": "DiLoCo, 1 bit",
}  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Results:
    """What `run.train` returned for each run."""

    runs: Mapping[Run, Mapping[str, Any]]

    @functools.cached_property
    def _seeds(self) -> list[int]:
        return sorted({run.seed for run in self.runs})

    def by_seed(self, run: Run, figure: str = "loss") -> dict[int, Any]:
        """A figure of the runs that differ from this one in the seed at most."""
        same = (replace(run, seed=seed) for seed in self._seeds)
        return {x.seed: np.asarray(self.runs[x][figure]) for x in same if x in self.runs}

    def losses(self, run: Run) -> np.ndarray:
        return np.array(list(self.by_seed(run).values()))

    def dense(self, run: Run) -> Run:
        """AdamW on the batches of a run. It has a better rate than the rule's as soon as that has as many seeds."""
        plain = ruled("adamw", run.size, run.steps, run.batch)
        return max(at_best_rate(plain), plain, key=lambda x: len(self.losses(x)))

    def gaps(self, run: Run, other: Run | None = None, figure: str = "loss") -> np.ndarray:
        """How far a run ends above another with each seed that both have; by default above AdamW on the same batches."""
        ours, theirs = self.by_seed(run, figure), self.by_seed(other or self.dense(run), figure)
        return np.array([ours[seed] - theirs[seed] for seed in ours if seed in theirs])


def cell(values: np.ndarray, sign: str = "+") -> str:
    """The mean over seeds with its standard error. One seed has no error, and two are marked."""
    return with_error(values, sign) + " (2 seeds)" * (len(values) == 2) if len(values) else ""


def millions(number: float) -> str:
    return f"{number / 1e9:.3g} B" if number >= 1e9 else f"{number / 1e6:.3g} M"


def lowest(xs: Iterable[float], losses: Iterable[float]) -> tuple[float, float]:
    """(x, loss) at the bottom of a parabola in log x, or at an end of the range if it falls all the way."""
    logs = np.log(list(xs))
    parabola = np.polynomial.Polynomial.fit(logs, list(losses), 2)
    best = min(np.linspace(logs.min(), logs.max(), 201), key=parabola)
    return math.exp(best), float(parabola(best))
