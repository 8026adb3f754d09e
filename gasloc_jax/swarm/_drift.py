"""What a member's local steps did to its model, and what that says beside another member's. Plain numbers only.

Members may differ in text, batch size, inner optimizer and steps, so neither a long step nor a high loss is a fault. A round
is *odd* if it moves or shrinks the model far more than another member's. An odd round counts less, and is harmful if it also
raises the member's loss on the very batch that it began with.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

_LONGER = 4.0  # times as far as another member's round, from which a round is odd
_SHRUNK = 0.1  # of the parameters' size, beyond three times what another member's round takes off
_STILL = 1 / 32  # of another member's movement in a step
_FAR = 16.0  # rounds' worth of movement, within which models that train together stay
_ROUNDING = 0.02  # of the model's size: as far as int8 alone takes two messages apart
_NOISE, _HARM, _WORSE = 0.01, 0.05, 0.5  # shares of a loss
_NOTHING = 1e-3  # of a proposal's weight


class Drift(NamedTuple):
    """The local steps of a round, from the parameters x to y.

    Attributes:
      moved, size: |y - x| and |y|.
      shrunk: the share of its length that an array has lost, in the mean over all entries.
      steps, loss: their number, and their mean loss if that is finite.
      rise: the share by which the loss of the first batch is higher at y than at x; None if nothing called for the test.
    """

    moved: float
    size: float
    shrunk: float
    steps: int
    loss: float | None = None
    rise: float | None = None


class Verdict(NamedTuple):
    """The share of its weight with which a proposal counts, 0 if it is refused, and the reason for one below 1."""

    share: float = 1.0
    reason: str = ""


def rise_of(before: float, after: float) -> float:
    """`Drift.rise` of two losses."""
    if before == after or not math.isfinite(before):
        return 0.0
    return min((after - before) / max(abs(before), 1e-30), 1e30) if math.isfinite(after) else 1e30


def is_worse(loss: float | None, other: float | None, share: float = _WORSE) -> bool:
    """None stands for a loss that is not finite."""
    return other is not None and (loss is None or loss - other > share * abs(other))


def oddness(drift: Drift, usual: Sequence[Drift]) -> tuple[float, str]:
    """How far a round goes beyond the largest of these, where 1 is the limit, and what it does in words."""
    shrunk = drift.shrunk - 3 * max(x.shrunk * _more_steps(drift.steps, x) for x in usual)
    reach = _reach(usual, drift.steps)
    times = drift.moved / max(reach, 1e-30)
    if shrunk / _SHRUNK > times / _LONGER or (shrunk > _SHRUNK and times < 1 / _NOTHING):
        words = f"shrank the parameters by {drift.shrunk:.0%}"
    else:
        words = f"moved the parameters {times:.3g} times as far as usual"
    return max(shrunk / _SHRUNK, times / _LONGER), words


def needs_test(own: Drift, others: Sequence[Drift]) -> bool:
    """Whether anything depends on `own.rise`."""
    return any(oddness(own, [x])[0] > 1 for x in others) or _is_still(own, others)


def harm(own: Drift, others: Sequence[Drift]) -> str:
    """What a harmful round did, in words; empty for any other."""
    if not others or own.rise is None or own.rise < _HARM:
        return ""
    odd, words = oddness(own, others)
    is_clear = own.rise > _WORSE or all(is_worse(own.loss, x.loss, _HARM) for x in others)
    if odd <= 1 or not is_clear:
        return ""
    return f"{words} and raised the loss " + (f"by {own.rise:.0%}" if own.rise < 9 else "more than tenfold")


def is_stalled(own: Drift, others: Sequence[Drift]) -> bool:
    """Whether a round changed next to nothing, and not because this member is ahead of the others."""
    # A higher loss that falls may be that of harder text.
    is_ahead = any(is_worse(x.loss, own.loss, 2 * _HARM) and (x.rise or 0.0) > -_NOISE for x in others)
    return _is_still(own, others) and abs(own.rise or 0.0) < _NOISE and not is_ahead


def judge(peer: Drift | None, loss: float | None, distance: float, own: Sequence[Drift]) -> Verdict:
    """How much a proposal counts.

    Args:
      peer, loss: its round, which earlier versions do not tell, and that member's loss.
      distance: from this member's proposal of the same round.
      own: this member's recent rounds, the latest last.
    """
    share, reason = 1.0, ""
    is_cleared = peer is not None and peer.rise is not None and peer.rise < _NOISE
    if peer is not None and (odd := oddness(peer, own))[0] > 1:
        # A round that has done its own loss no harm is cut to the limit. Any other counts the less, the longer it is.
        share, reason = (1 / odd[0]) ** (1 if is_cleared else 2), f"its round {odd[1]}"
    near = _FAR * _reach(own, 0 if peer is None else peer.steps) + _ROUNDING * own[-1].size
    if is_far := share * distance > near > 0:
        share = near / distance
        reason = f"it lies {_FAR * distance / near:.3g} rounds' worth of movement away"
    # Sound models are far apart after a split of the network. They draw together at the limit's pace.
    if (is_far or (share < _NOTHING and not is_cleared)) and is_worse(loss, own[-1].loss):
        told = "not finite" if loss is None else f"{loss:.4g}"
        return Verdict(0.0, f"{reason}, and its loss is {told} against {own[-1].loss:.4g}")
    return Verdict(max(share, 1e-30), reason)


def _more_steps(steps: int, drift: Drift) -> float:
    """The most by which a round would have gone further in so many steps."""
    return max(1.0, steps / drift.steps)


def _reach(usual: Sequence[Drift], steps: int) -> float:
    return max(x.moved * _more_steps(steps, x) for x in usual)


def _is_still(own: Drift, others: Sequence[Drift]) -> bool:
    return bool(others) and all(_reach([own], x.steps) < _STILL * x.moved for x in others)
