"""Schedules the density warm-up, from 1 in the first step through a few levels down to the final density.

Shapes follow from the density, so each level has a program of its own, or a branch in one.
"""

import dataclasses
from typing import Any, Final, Literal

import jax.numpy as jnp
import numpy as np

from _scape_common.typing import Scalar

WARM_UP: Final = "warm-up"
# What is statically known about a step's density: its level's index, only that it is not final, or nothing.
Level = int | Literal["warm-up"] | None


@dataclasses.dataclass(frozen=True)
class DensityLevels:
    """Rounds the density d_t = d^min(1, t/T) up to one of a few levels. Step t selects the mask of step t + 1.

    Attributes:
      levels: the densities, falling, of which the first is 1. `onebit` has 1/d in their place.
      warmup_steps: T; 0 goes to the last level after step 1.
    """

    levels: tuple[Any, ...]
    warmup_steps: int

    @classmethod
    def of(cls, density: float, warmup_steps: int) -> DensityLevels:
        """Builds SCAPE's levels, which are evenly spaced in the logarithm of the density."""
        if density >= 1:
            return cls((1.0,), warmup_steps)
        # There is about one level for each halving of the density, and at most 8, since each is compiled.
        num_levels = max(2, min(8, round(np.log2(1 / density) + 0.5))) if warmup_steps else 1
        warmup_levels = [float(density ** (j / num_levels)) for j in range(num_levels)]
        return cls((*warmup_levels, density), warmup_steps)

    @property
    def last(self) -> int:
        """Returns the index of the final density level."""
        return len(self.levels) - 1

    @property
    def final_count(self) -> int:
        """Returns the number of steps after which the density is final."""
        if self.last == 0:
            return 0
        return max(self.warmup_steps, 1)

    def reachable_levels(self, level: Level) -> list[int]:
        """Returns the indices of the density levels for which a program needs a branch."""
        if level is None:
            return list(range(self.last + 1))
        return list(range(max(self.last, 1))) if isinstance(level, str) else [level]

    def index_after(self, count: Scalar) -> Any:
        """Returns the index of the density level after `count` steps, as an int or a traced int32."""
        minimum: Any = min if isinstance(count, int) else jnp.minimum
        steps = max(self.warmup_steps, 1)
        index = minimum(count, steps) * self.last // steps
        return index if isinstance(count, int) else index.astype(jnp.int32)
