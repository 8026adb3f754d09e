"""Follows the skipped steps and the recent losses, by which all processes decide on checkpoints and rollbacks."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

_RECENT_STEPS = 20


class Health(NamedTuple):
    """Holds what the steps so far have shown, as plain JSON.

    Attributes:
      skipped: steps in all.
      last_good_step: the last one that was not skipped.
      longest_skip: how many steps in a row, and the good step before them.
      recent: steps and their losses.
    """

    skipped: int
    last_good_step: int
    skipped_in_row: int = 0
    longest_skip: Sequence[int] = (0, 0)
    recent: Sequence[Sequence[float]] = ()

    def after(self, step: int, measured: dict[str, Any]) -> Health:
        """Returns the health after the step or round that ended at `step` and has the metrics `measured`."""
        skipped = int(measured["skipped"])  # a total over the run
        recent = [*(x for x in self.recent if x[0] > step - _RECENT_STEPS), (step, float(measured["loss"]))]
        # In rounds, single workers may skip steps while others train: `nothing_sound` says that all of them did.
        was_skipped = measured.get("nothing_sound", skipped > self.skipped)
        if not was_skipped:
            return self._replace(skipped=skipped, last_good_step=step, skipped_in_row=0, recent=recent)
        in_row = self.skipped_in_row + 1
        longest = max(tuple(self.longest_skip), (in_row, self.last_good_step))  # JSON makes it a list.
        return self._replace(skipped=skipped, skipped_in_row=in_row, longest_skip=longest, recent=recent)

    @property
    def recent_loss(self) -> float | None:
        """Returns the mean loss of the recent steps, or None if there were none."""
        return mean_of_finite([loss for _, loss in self.recent]) if self.recent else None


def mean_of_finite(losses: list[float]) -> float:
    """Returns the mean of the finite losses, or NaN if there are none."""
    finite = [loss for loss in losses if math.isfinite(loss)]
    return math.fsum(finite) / len(finite) if finite else math.nan
