"""Monitors a member's rounds and its peers' proposals over time, and warns the user about faulty ones.

A proposal is a member's parameters after its local steps, and `Drift` has statistics of those steps. An objection tells a
peer that its proposal got only a `share` of its weight in the mix.
"""

import collections
import statistics
from collections.abc import Callable, Sequence
from typing import Any

from gasloc_jax.swarm import _outliers
from gasloc_jax.swarm._outliers import Drift
from gasloc_jax.swarm._status import Objection, Status

_RECENT = 8  # rounds that serve as the reference, and in which a failure is remembered
_IN_A_ROW = 3  # failures after which a member leaves, and stalled rounds after which it only follows
_WARN_BELOW_SHARE = 0.5  # a proposal that counts more is not worth a message
_ROUNDING = 1e-7  # of float32
_WARN_AGAIN_AFTER = 100  # rounds
_ADVICE = (
    "Compare its learning rates, weight decay and other settings of the inner optimizer with the others'."
)


class Health:
    """Holds one member's history of rounds, failures and objections.

    Args:
      lead: rounds for which an objection holds.

    Attributes:
      objections: this member's, for its status.
    """

    def __init__(self, note: Callable[[str], Any], lead: int):
        self._note, self._lead = note, lead
        self._rounds: collections.deque[Drift] = collections.deque(maxlen=_RECENT)
        self._failures: list[tuple[int, str]] = []  # with their rounds
        self._stalls, self._fresh_from = 0, 0
        self._warned_at: dict[tuple[str, str], int] = {}
        self._best: float | None = None  # loss since it was last in company
        self.objections: tuple[Objection, ...] = ()

    def record(self, round: int, drift: Drift, others: Sequence[Drift]) -> bool:
        """Records a round, and returns whether it was harmful, so that the member needs another member's model."""
        self.objections = tuple(x for x in self.objections if x.round >= round - self._lead)
        if harm := _outliers.describe_harm(drift, others):
            self._record_failure(round, f"its round {harm}")
            return True
        self._rounds.append(drift)
        was_stalled = self.is_stalled
        self._stalls = self._stalls + 1 if _outliers.is_stalled(drift, others) else 0
        if self.is_stalled and not was_stalled:
            self._warn_rate_limited(
                round,
                ("", "stalled"),
                "this member's steps hardly change its model, so it only follows the others until they do. "
                f"{_ADVICE} Look for skipped steps.",
            )
        return False

    @property
    def is_stalled(self) -> bool:
        """Returns whether this member's parameters have barely moved for several rounds in a row."""
        return self._stalls >= _IN_A_ROW

    def has_worsened(self, is_alone: bool) -> bool:
        """Updates the best loss since this member last had peers, and returns whether its recent losses are much worse."""
        losses = [x.loss for x in self._rounds if x.loss is not None][-_IN_A_ROW:]
        if not losses or (is_alone and self._best is None):
            return False
        loss = statistics.median(losses)
        # With peers the reference follows the current loss. Alone, it is the lowest since then.
        self._best = min(self._best, loss) if is_alone and self._best is not None else loss
        return _outliers.is_worse(min(losses), self._best)

    def handle_objections(self, me: Status, fellows: Sequence[Status]) -> bool:
        """Warns about the peers' objections to this member, and returns whether one rejects its current model."""
        for other in fellows:
            for x in other.objections:
                if x.id != me.id or x.round < self._fresh_from:
                    continue
                if not x.share:
                    self._record_failure(me.round, f"{other.name} refuses its proposal: {x.reason}")
                    return True
                text = f"{other.name} gives this member's proposal {x.share:.1%} of its weight: {x.reason}. {_ADVICE}"
                self._warn_rate_limited(me.round, (other.id, "limits"), text)
        return False

    def reset_from_donor(self, round: int, donor: Status) -> None:
        """Resets the history after copying a donor's model, whose round becomes the reference during warm-up."""
        self._fresh_from, self._best = round, None
        self._rounds.clear()
        self._rounds.extend(filter(None, [donor.drift]))

    def check(self) -> None:
        """Raises ValueError if this member has failed repeatedly, although it restarted from healthy models."""
        if len(self._failures) >= _IN_A_ROW:
            raise ValueError(
                f"this member's local steps failed {_IN_A_ROW} times in a row, each time starting from a sound model. The "
                f"last time, {self._failures[-1][1]}. It leaves, and the others train on. {_ADVICE} Then join as a new "
                "member."
            )

    def _record_failure(self, round: int, reason: str) -> None:
        """Counts a failed round once, as part of a streak if the last failure is recent."""
        if round >= self._fresh_from:  # else it is known already
            is_recent = self._failures and round - self._failures[-1][0] <= _RECENT + self._lead
            self._failures = [*(self._failures if is_recent else ()), (round, reason)]
            self._note(f"this member is left out of round {round}: {reason}")
        self._fresh_from = round + 1

    def proposal_share(self, peer: Status, round: int, drift: Drift | None, distance: float) -> float:
        """Returns the fraction of its weight that a peer's proposal gets, and records an objection if that is low."""
        last_round = self._rounds[-1]
        loss = None if drift is None else drift.loss
        share, reason = _outliers.weigh_proposal(drift, loss, distance, self._rounds)
        self.objections = tuple(x for x in self.objections if x.id != peer.id)
        # Compared with a stalled round, every healthy one looks like an outlier.
        if share < _WARN_BELOW_SHARE and not self._stalls and last_round.moved > _ROUNDING * last_round.size:
            self.objections += (Objection(peer.id, round, share, reason),)
            fate = f"gets {share:.1%} of its weight" if share else "is refused"
            text = f"the proposal of {peer.name} {fate}: {reason}"
            self._warn_rate_limited(round, (peer.id, "limited" if share else "refused"), text)
        return share

    def warn_of_excluded_peers(self, round: int, fellows: Sequence[Status]) -> None:
        """Warns about the peers that have excluded themselves from mixing."""
        for other in fellows:
            if other.trouble:
                self._warn_rate_limited(
                    round, (other.id, "left out"), f"{other.name} is left out: {other.trouble}"
                )

    @property
    def trouble(self) -> str:
        """Returns why this member was recently excluded, for its status."""
        if self.is_stalled:
            return "its steps hardly change its model"
        return self._failures[-1][1] if self._failures and len(self._rounds) < _RECENT else ""

    def _warn_rate_limited(self, round: int, topic: tuple[str, str], text: str) -> None:
        """Notes `text`, unless there was a warning on this topic in the last rounds."""
        recent = round - _WARN_AGAIN_AFTER
        self._warned_at = {key: last for key, last in self._warned_at.items() if last > recent}
        if topic not in self._warned_at:
            self._warned_at[topic] = round
            self._note(text)


def rejected_ids(members: Sequence[Status]) -> set[str]:
    """Returns the ids of the members whose last proposal one of these members has rejected."""
    return {x.id for member in members for x in member.objections if not x.share}
