"""Paces a swarm member, by choosing its number of local steps and the minimum duration of a round."""

import collections
import math
import statistics
import time
from collections.abc import Sequence

from gasloc_jax.swarm import _roster
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._swarm import Swarm

_WARNING_RATIO = 1.3  # of a round's duration to that of its steps, or to the last one reported


class Pace:
    """Chooses a round's local steps in `begin`, and pads its duration in `record_steps`.

    Attributes:
      steps: those of the last round.
      local_secs: how long a round lasts without its exchange.
    """

    def __init__(self, swarm: Swarm, proposal_bytes: int):
        self._swarm, self._proposal_bytes = swarm, proposal_bytes
        self._step_secs: collections.deque[float] = collections.deque(maxlen=5)
        self.steps, self.local_secs = 0, 0.0
        self._most, self._relay_secs, self._due_at = 1, 0.0, 0.0
        self._reported_secs, self._reported_load = 0.0, 1

    def begin(self, me: Status, in_sync: Sequence[Status], most: int, now: float) -> tuple[int, float]:
        """Returns how many local steps to take, at most `most`, and the seconds of a full round.

        `in_sync` are the members whose pace it follows. It also sets the time until which `record_steps` sleeps.
        """
        swarm, self._most = self._swarm, most
        if not self._step_secs:  # no step has been timed yet
            return most, 0.0
        local_secs = max(most * statistics.median(self._step_secs), swarm.round_secs)
        self._warn_of_relay_load(me, in_sync, local_secs)
        if not swarm.adapt:
            return most, local_secs
        # A member that relays for others needs this long a round. Sleep until then, but not past the first peer's proposal.
        self._relay_secs = _roster.relay_secs([me, *in_sync])
        self._due_at = now + min(self._relay_secs, _roster.secs_until_first(me, in_sync, now))
        if self._relay_secs > _WARNING_RATIO * max(local_secs, self._reported_secs, 1.0):
            self._reported_secs = self._relay_secs
            swarm.note(
                f"rounds now last {self._relay_secs:.0f} s, of which the steps take {local_secs:.2g} s: the link that "
                f"passes the proposals on needs that long. Let more members listen, send smaller proposals, or take "
                f"{math.ceil(most * self._relay_secs / local_secs)} local steps a round"
            )
        steps = _roster.steps_in_time(me, in_sync, most, local_secs / most, now)
        return steps, max(local_secs, self._relay_secs)

    def record_steps(self, steps: int, secs: float, was_compiled: bool) -> None:
        """Records the steps' time, and sleeps until `round_secs` or the time that a shared link needs has passed."""
        if not was_compiled:
            self._step_secs.append(secs / steps)
        least_secs = self._swarm.round_secs
        time.sleep(max(0.0, least_secs * steps / self._most - secs, self._due_at - time.monotonic()))
        self.steps, self.local_secs = steps, max(secs / steps * self._most, least_secs, self._relay_secs)

    def _warn_of_relay_load(self, me: Status, level: Sequence[Status], secs: float) -> None:
        """Warns a listening member when more peers depend on its link than ever before."""
        load = len(_roster.relayed_members(level))
        if me.addresses and load > self._reported_load:
            self._reported_load = load
            self._swarm.note(
                f"{load} members do not listen. If all of them joined here, this member uploads {load} times its own "
                f"proposals: with one peer each, {8e-6 * load * self._proposal_bytes / secs:.3g} Mbit/s"
            )
