"""Detects faulty swarm members by comparing the statistics of their rounds.

Members may differ in data, batch size, inner optimizer and steps, so neither a large update nor a high loss is a fault. A
round is an outlier if it moves or shrinks the model far more than another member's. An outlier is down-weighted, and is
harmful if it also raises the member's loss on the very batch that it began with.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

_LONGER = 4.0  # times as far as another member's round, from which a round is an outlier
_SHRUNK = 0.1  # of the parameters' size, beyond three times what another member's round takes off
_INFLATED = 4.0  # times the norm of another member's parameters
_STILL = 1 / 32  # of another member's movement in a step
_FAR = 16.0  # rounds' worth of movement, within which models that train together stay
_ROUNDING = 0.02  # of the model's size: as far as int8 alone takes two messages apart
_NOISE, _HARM, _WORSE = 0.01, 0.05, 0.5  # shares of a loss
_NOTHING = 1e-3  # of a proposal's weight


class Drift(NamedTuple):
    """Holds statistics of a round's local steps, which lead from the parameters x to y.

    Attributes:
      moved, size: |y - x| and |y|.
      shrunk: the fraction of its norm that an array has lost, averaged over all entries.
      steps, loss: their number, and their mean loss if that is finite.
      rise: the relative increase of the first batch's loss from x to y, or None if it was not measured.
    """

    moved: float
    size: float
    shrunk: float
    steps: int
    loss: float | None = None
    rise: float | None = None


class Verdict(NamedTuple):
    """Holds the fraction of its weight that a proposal gets, which is 0 if it is rejected, and the reason."""

    share: float = 1.0
    reason: str = ""


def relative_increase(before: float, after: float) -> float:
    """Returns the relative increase from one loss to another, clamped to 1e30."""
    if before == after or not math.isfinite(before):
        return 0.0
    return min((after - before) / max(abs(before), 1e-30), 1e30) if math.isfinite(after) else 1e30


def is_worse(loss: float | None, other: float | None, share: float = _WORSE) -> bool:
    """Returns whether `loss` exceeds `other` by more than the fraction `share`. None stands for a non-finite loss."""
    return other is not None and (loss is None or loss - other > share * abs(other))


def outlier_score(drift: Drift, reference: Sequence[Drift]) -> tuple[float, str]:
    """Scores how far a round exceeds the reference rounds, where 1 is the limit, and describes what it did."""
    shrinkage = drift.shrunk - 3 * max(x.shrunk * _step_ratio(drift.steps, x) for x in reference)
    expected = _max_expected_movement(reference, drift.steps)
    movement = drift.moved / max(expected, 1e-30)
    # Name the higher score. Shrinking also moves the parameters, so it is named too unless the movement is enormous.
    if shrinkage / _SHRUNK > movement / _LONGER or (shrinkage > _SHRUNK and movement < 1 / _NOTHING):
        description = f"shrank the parameters by {drift.shrunk:.0%}"
    else:
        description = f"moved the parameters {movement:.3g} times as far as usual"
    return max(shrinkage / _SHRUNK, movement / _LONGER), description


def needs_test(own: Drift, others: Sequence[Drift]) -> bool:
    """Returns whether a round looks unusual enough that its loss increase has to be measured."""
    return any(outlier_score(own, [x])[0] > 1 for x in others) or _barely_moved(own, others)


def describe_harm(own: Drift, others: Sequence[Drift]) -> str:
    """Describes how a round harmed the model, or returns "" if it did not."""
    if not others or own.rise is None or own.rise < _HARM:
        return ""
    score, description = outlier_score(own, others)
    is_clear = own.rise > _WORSE or all(is_worse(own.loss, x.loss, _HARM) for x in others)
    if score <= 1 or not is_clear:
        return ""
    return f"{description} and raised the loss " + (
        f"by {own.rise:.0%}" if own.rise < 9 else "more than tenfold"
    )


def is_stalled(own: Drift, others: Sequence[Drift]) -> bool:
    """Returns whether a round barely changed the model, although this member is not ahead of the others."""
    # Beside exploding weights any sound round looks small, so such a peer counts only if its loss is clearly lower.
    others = [x for x in others if not _is_inflated(x, own) or is_worse(own.loss, x.loss, _HARM)]
    # A higher loss that falls may be that of harder text.
    is_ahead = any(is_worse(x.loss, own.loss, 2 * _HARM) and (x.rise or 0.0) > -_NOISE for x in others)
    return _barely_moved(own, others) and abs(own.rise or 0.0) < _NOISE and not is_ahead


def weigh_proposal(peer: Drift | None, loss: float | None, distance: float, own: Sequence[Drift]) -> Verdict:
    """Decides which fraction of its weight a peer's proposal gets, down-weighting or rejecting outliers.

    Args:
      peer, loss: its round's statistics and that member's loss, each None if it is missing or not finite.
      distance: from this member's proposal of the same round.
      own: this member's recent rounds, the latest last.
    """
    share, reason, is_inflated = 1.0, "", False
    is_harmless = peer is not None and peer.rise is not None and peer.rise < _NOISE
    score, description = (0.0, "") if peer is None else outlier_score(peer, own)
    if peer is not None and score > 1:
        is_inflated = _is_inflated(peer, own[-1])
        is_harmless = is_harmless and not is_inflated
        # A round s times over the limit gets the weight 1 / s if it did not raise its own loss, and otherwise 1 / s^2.
        share = (1 / score) ** (1 if is_harmless else 2)
        reason = f"its round {description}"
    # A proposal may pull this member by at most `limit`: some rounds of normal movement, plus the quantization error.
    limit = _FAR * _max_expected_movement(own, 0 if peer is None else peer.steps) + _ROUNDING * own[-1].size
    is_far = 0 < limit < share * distance
    if is_far:
        share = limit / distance
        reason = f"it lies {_FAR * distance / limit:.3g} rounds' worth of movement away"
    # Healthy models are far apart after a network partition, so an outlier is rejected only if its loss is worse too.
    is_extreme = is_far or is_inflated or (share < _NOTHING and not is_harmless)
    if is_extreme and is_worse(loss, own[-1].loss, 0.0 if is_inflated else _WORSE):
        loss_text = "not finite" if loss is None else f"{loss:.4g}"
        return Verdict(0.0, f"{reason}, and its loss is {loss_text} against {own[-1].loss:.4g}")
    return Verdict(max(share, 1e-30), reason)  # since 0 means rejected


def _is_inflated(peer: Drift, own: Drift) -> bool:
    """Returns whether a peer's weights explode, which normalization layers can hide from its loss."""
    # A model that starts at zero has the norm of its first rounds, which is no reference.
    has_scale = own.size > _INFLATED * own.moved
    return has_scale and peer.size > _INFLATED * own.size and peer.moved > own.size


def _step_ratio(steps: int, drift: Drift) -> float:
    """Returns the factor, at least 1, by which a round could have moved further in `steps` steps."""
    return max(1.0, steps / drift.steps)


def _max_expected_movement(reference: Sequence[Drift], steps: int) -> float:
    """Returns the largest norm among the reference pseudo-gradients, scaled to this number of local steps."""
    return max(x.moved * _step_ratio(steps, x) for x in reference)


def _barely_moved(own: Drift, others: Sequence[Drift]) -> bool:
    return bool(others) and all(_max_expected_movement([own], x.steps) < _STILL * x.moved for x in others)
