"""Keeps a run's last good checkpoints from being displaced by ones whose training loss is far higher.

Damage shows in the loss only after it is done, so the newest checkpoint that looked good may hold it already. The one before
it stays too. What has to be remembered is among the run's totals, and so in every checkpoint.
"""

from collections.abc import Mapping, MutableMapping, Sequence

_BEST, _GOOD, _BEFORE = "best_saved_loss", "good_step", "good_step_before"
# A rise counts from this share of the best loss, and from so many nats: small batches differ by 0.4 however low the loss is.
_WORSE, _LEAST_RISE = 0.2, 0.5


def record_loss(
    totals: MutableMapping[str, float], step: int, loss: float | None, saved: Sequence[int]
) -> str:
    """Records in `totals` that checkpoint `step` is good, unless its training `loss` is far above the best
    one so far.

    `saved` has the steps of the earlier checkpoints. Returns a warning for the first bad checkpoint after a
    good one, and otherwise "".
    """
    if loss is None or step in saved:
        return ""
    best = totals.get(_BEST, loss)
    if loss <= best + max(_WORSE * best, _LEAST_RISE):  # never so for NaN
        totals.update({_BEST: min(best, loss), _GOOD: step, _BEFORE: saved[-1] if saved else step})
        return ""
    previous_was_good = bool(saved) and totals.get(_GOOD) == saved[-1]
    if not previous_was_good:
        return ""
    return (
        f"WARNING: the training loss is {loss:.4g}, after {best:.4g} at an earlier checkpoint. That of step {saved[-1]} is "
        "kept until the loss is back. To resume from it, stop the run, and use "
        f"--resume FOLDER/checkpoints/{saved[-1]}"
    )


def steps_to_keep(totals: Mapping[str, float], step: int) -> list[int]:
    """Returns the steps of the last good checkpoints, which saving `step` must not delete."""
    return [] if totals.get(_GOOD, step) == step else [int(totals[_GOOD]), int(totals[_BEFORE])]
