"""The finished runs of a ladder, compared seed by seed. A run that is not there yet leaves an empty cell."""

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from scripts.bench._ladder.plan import METHODS, at_best_rate, ruled, rungs
from scripts.bench._ladder.run import Run
from scripts.bench._lib.study import Row, with_error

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

    def by_seed(self, run: Run) -> dict[int, float]:
        """The losses of the runs that differ from this one in the seed at most."""
        same = (replace(run, seed=seed) for seed in self._seeds)
        return {x.seed: self.runs[x]["loss"] for x in same if x in self.runs}

    def losses(self, run: Run) -> np.ndarray:
        return np.array(list(self.by_seed(run).values()))

    def dense(self, run: Run) -> Run:
        """AdamW on the batches of a run. It has a better rate than the rule's as soon as that has as many seeds."""
        plain = ruled("adamw", run.size, run.steps, run.batch)
        return max(at_best_rate(plain), plain, key=lambda x: len(self.losses(x)))

    def gaps(self, run: Run) -> np.ndarray:
        """How far a run ends above AdamW on the same batches, with each seed that both have."""
        ours, theirs = self.by_seed(run), self.by_seed(self.dense(run))
        return np.array([ours[seed] - theirs[seed] for seed in ours if seed in theirs])


def cell(values: np.ndarray, sign: str = "+") -> str:
    """The mean over seeds with its standard error. One seed has no error, and two are marked."""
    return with_error(values, sign) + " (2 seeds)" * (len(values) == 2) if len(values) else ""


def millions(number: float) -> str:
    return f"{number / 1e9:.3g} B" if number >= 1e9 else f"{number / 1e6:.3g} M"


def table(results: Results) -> Iterator[Row]:
    """AdamW's loss on each rung, and the gap of each other method."""
    for dense in rungs("adamw"):
        if len(results.losses(dense)):
            row = {
                "parameters": f"{dense.size:g} M",
                "tokens": millions(dense.tokens),
                "AdamW's loss": cell(results.losses(results.dense(dense)), ""),
            }
            for method in tuple(METHODS)[1:]:
                row[NAMES[method]] = cell(results.gaps(ruled(method, dense.size, dense.steps, dense.batch)))
            yield row
