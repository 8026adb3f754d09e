"""Tracks the proposals that a member has requested from its peers, and the deadline for each.

The deadline for a peer is twice the 90th percentile of the waits for its last proposals, and at most a share of the time of
the local steps. A proposal that misses it is not lost: it is mixed in a later round.
"""

import collections
import dataclasses
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._transfers import Message, Request

_TIMES, _PERCENTILE = 2.0, 90
_RECENT, _FEWEST = 16, 3
_JITTER = 0.25  # of the longest wait: granted also to a peer that has never been waited for
_REMEMBERED_PEERS = 1024


def deadline_secs(waits: Sequence[float], longest_secs: float) -> float:
    """Returns how long to wait for a peer's proposal, given the recent waits for it."""
    if len(waits) < _FEWEST:
        return longest_secs
    if statistics.median(waits) > longest_secs:  # it would be late all the same
        return 0.0
    return min(longest_secs, max(_JITTER * longest_secs, _TIMES * float(np.percentile(waits, _PERCENTILE))))


@dataclasses.dataclass(frozen=True)
class Arrival:
    """Holds a peer's proposal, its weight in the round's graph, and the fraction of that weight which it gets."""

    peer: Status
    weight: float
    message: Message
    share: float = 1.0


@dataclasses.dataclass(eq=False)
class _PendingProposal:
    request: Request
    weight: float
    ready_at: float | None = None  # of this member's own proposal of that round
    is_given_up: bool = False


class Arrivals:
    """Tracks the open requests for proposals.

    Args:
      max_age: rounds by which a proposal may be late.
      settle: ends a request that is no longer needed.
      sends_samples: whether a transfer can start only when this member's own proposal is ready.
    """

    def __init__(self, max_age: int, settle: Callable[[Request], Any], sends_samples: bool = False):
        self._max_age, self._settle, self._sends_samples = max_age, settle, sends_samples
        self._expected: list[_PendingProposal] = []
        self._waits: dict[str, collections.deque[float]] = {}
        self._newest_round = -1  # of which a proposal has come
        self._link_secs: collections.deque[float] = collections.deque(maxlen=_FEWEST)
        self._busy_until = 0.0

    @property
    def link_secs(self) -> float:
        """Returns the recent median transfer time of a proposal, or 0 until a few have arrived."""
        return statistics.median(self._link_secs) if len(self._link_secs) == _FEWEST else 0.0

    def rounds(self) -> set[int]:
        """Returns the rounds for which a proposal may still arrive."""
        return {x.request.round for x in self._expected if not x.is_given_up}

    def is_backlogged(self, peer: Status) -> bool:
        """Returns whether the peer is still sending an expired proposal, so that a new request would only queue."""
        return any(x.is_given_up and x.request.peer.id == peer.id for x in self._expected)

    def expect(self, request: Request, weight: float) -> None:
        """Registers a requested proposal, and its weight in the mix."""
        self._expected.append(_PendingProposal(request, weight))

    def collect(self, round: int, longest_secs: float, least_secs: float) -> tuple[list[Arrival], list[str]]:
        """Waits for each peer until its deadline, and returns the proposals that came and the names of missed peers.

        A deadline is at most `longest_secs`, but the wait is at least `least_secs`.
        """
        now = time.monotonic()
        for x in self._expected:
            if x.ready_at is None:  # requested in this round; older requests have had their wait
                x.ready_at = now
                secs = deadline_secs(self._waits.get(x.request.peer.id, ()), longest_secs)  # type: ignore[arg-type]
                x.request.done.wait(max(0.0, now + max(secs, least_secs) - time.monotonic()))
        complete_rounds = [x.request.round for x in self._expected if x.request.is_complete]
        newest = max([self._newest_round, *complete_rounds])
        for x in self._expected:
            # Wait again for proposals that are about to expire, unless a newer one came. Otherwise a slow link never mixes.
            if not x.is_given_up and newest <= x.request.round <= round - self._max_age:
                assert x.ready_at is not None
                # Allow twice the longest recent wait for this peer, which may itself be delayed by a transfer.
                secs = _TIMES * max(list(self._waits.get(x.request.peer.id, [0.0]))[-_FEWEST:])
                x.request.wait(x.ready_at + secs - time.monotonic())
        return self._pop_arrived_and_missed(round)

    def wait_for_begin(self, rounds: int) -> None:
        """Waits until the peers that are asked begin to answer, at most for so many of their rounds."""
        for request in (x.request for x in self._expected if not x.is_given_up):
            request.wait(request.rounds_secs(rounds), stall_secs=0.0)

    def forget(self) -> None:
        """Cancels all requests, because they belong to a model that this member has replaced."""
        for x in self._expected:
            self._settle(x.request)
        self._expected = []

    def _pop_arrived_and_missed(self, round: int) -> tuple[list[Arrival], list[str]]:
        """Returns the new proposals, and the names of the peers whose proposals failed or became too old."""
        arrivals, missed = [], []
        closed, still_open = [], []
        for expected in self._expected:
            request = expected.request
            is_done = request.done.is_set()
            message = request.message() if is_done and not expected.is_given_up else None
            if message is not None:
                arrivals.append(Arrival(request.peer, expected.weight, message))
                self._newest_round = max(self._newest_round, request.round)
            elif not expected.is_given_up and (is_done or request.round <= round - self._max_age):
                expected.is_given_up = True
                missed.append(request.peer.name)
            # A transfer that has begun stays open even if it is too late, so that its duration is measured.
            if is_done or (expected.is_given_up and request.begun_at is None):
                closed.append(expected)
            else:
                still_open.append(expected)
        for expected in sorted(closed, key=lambda expected: expected.request.last_at):
            self._close_and_record_timing(expected)
        self._expected = still_open
        return arrivals, missed

    def _close_and_record_timing(self, pending: _PendingProposal) -> None:
        """Ends a request. If it is complete, it records the transfer time and how long this member waited for it."""
        request = pending.request
        self._settle(request)
        if not request.is_complete:
            return
        if request.begun_at is not None:
            # With samples, the peer can send only once this member's own proposal is ready.
            ready_at = pending.ready_at or 0.0
            begun_at = max(request.begun_at, ready_at) if self._sends_samples else request.begun_at
            # Time in which two proposals shared the link counts once.
            self._link_secs.append(max(0.0, request.last_at - max(begun_at, self._busy_until)))
            self._busy_until = max(self._busy_until, request.last_at)
        if pending.ready_at is not None:
            # The peer is entered anew at the end, so that those met longest ago are forgotten first.
            waits = self._waits.pop(request.peer.id, collections.deque(maxlen=_RECENT))
            waits.append(max(0.0, request.last_at - pending.ready_at))
            self._waits[request.peer.id] = waits
            self._waits = dict(list(self._waits.items())[-_REMEMBERED_PEERS:])
