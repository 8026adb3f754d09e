"""The densities that a run goes through: 1 in the first step, then a few levels down to the final one.

Shapes follow from the density, so each level has a program of its own, or a branch in one.
"""

import dataclasses
from typing import Any, Final, Literal

import jax.numpy as jnp
import numpy as np

WARM_UP: Final = "warm-up"
# What a step's caller promises of its density: the index of its level, that it is not the final one, or nothing.
Level = int | Literal["warm-up"] | None


@dataclasses.dataclass(frozen=True)
class DensityLevels:
    """d_t = d^min(1, t/T), rounded up to one of a few levels; the mask of step t + 1 is selected in step t.

    Attributes:
      levels: the densities, falling, of which the first is 1. `onebit` has 1/d in their place.
      warmup_steps: T; 0 goes to the last level after step 1.
      mask_every: steps for which one mask is used.
    """

    levels: tuple[Any, ...]
    warmup_steps: int
    mask_every: int = 1

    @classmethod
    def of(cls, density: float, warmup_steps: int, mask_every: int) -> "DensityLevels":
        """The levels of SCAPE, evenly spaced in the logarithm of the density."""
        if density >= 1:
            return cls((1.0,), warmup_steps, mask_every)
        num_levels = max(2, min(8, round(np.log2(1 / density) + 0.5))) if warmup_steps else 1
        before = [float(density ** (j / num_levels)) for j in range(num_levels)]
        return cls((*before, density), warmup_steps, mask_every)

    @property
    def last(self) -> int:
        """Index of the final density."""
        return len(self.levels) - 1

    @property
    def final_count(self) -> int:
        """After this many steps the final density holds for good."""
        if self.last == 0:
            return 0
        return 1 + self.mask_every * -(-max(self.warmup_steps - 1, 0) // self.mask_every)

    def possible(self, level: Level) -> list[int]:
        """The indices that a program needs a branch for."""
        if level is None:
            return list(range(self.last + 1))
        return list(range(max(self.last, 1))) if isinstance(level, str) else [level]

    def index_after(self, count: Any) -> Any:
        """Index of the level of the step that follows `count` steps: an int, or int32 () from a traced count."""
        where, minimum = (np.where, np.minimum) if isinstance(count, int) else (jnp.where, jnp.minimum)
        selected = (count - 1) // self.mask_every * self.mask_every + 1
        if self.warmup_steps:
            index = minimum(selected, self.warmup_steps) * self.last // self.warmup_steps
        else:
            index = where(count > 0, self.last, 0)
        index = where(count > 0, index, 0)
        return int(index) if isinstance(count, int) else index.astype(jnp.int32)
