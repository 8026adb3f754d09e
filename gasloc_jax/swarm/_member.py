"""A member's side of the rounds, in host arrays: it meets peers, takes a model where it has to, and finishes."""

import collections
import dataclasses
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gasloc_jax._gossip.graphs import Graph
from gasloc_jax.swarm import _drift, _roster
from gasloc_jax.swarm._access import LEASE_SECS
from gasloc_jax.swarm._arrivals import Arrival, Arrivals
from gasloc_jax.swarm._drift import Drift
from gasloc_jax.swarm._health import Health, refused
from gasloc_jax.swarm._network import waited
from gasloc_jax.swarm._pace import Pace
from gasloc_jax.swarm._presence import Presence
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._swarm import Meeting, Swarm
from gasloc_jax.swarm._transfers import Form, Parcel, Request


class Member:
    """Each round is `begin`, `stepped`, `meet` and `catch_up`.

    Args:
      form: of a proposal.
      needs: for each fragment, how many proposals it takes to replace it. A member whose model aged on the way is a guest
        until it has had them: it offers nothing, and takes over what it gets.

    Attributes:
      peers_weight: of all its peers in the graph of the round that has begun.
    """

    def __init__(self, swarm: Swarm, here: Presence, form: Form, needs: Sequence[int]):
        self._swarm, self.here, self._form, self._needs = swarm, here, form, needs
        self._lead = swarm.max_age + 1  # a status may be a round old
        self._arrivals = Arrivals(swarm.max_age, here.settle)
        self._health = Health(lambda text: swarm.note(text), self._lead)
        self._pace, self.peers_weight = Pace(swarm, form.size), 0.0
        self._peers: dict[int, set[str]] = {}  # ids, by round
        self._gives_way, self._last_origin = False, here.me.id
        self._brought = here.first_origin if swarm.pretrained and swarm.round == 0 else None
        self._lacks: collections.Counter[int] = collections.Counter()  # of `needs`, while it is a guest
        self._fetches, self._ended_at = 0, time.monotonic()

    # A round ------------------------------------------------------------------------------------------------------

    def donors(self, round: int = 0) -> list[Status]:
        """Those whose model this member has to take; none if it goes on with its own."""
        work = self._hosts_work() if self._lacks else self.here.me.work
        me = dataclasses.replace(self.here.me, round=max(self.here.me.round, round), work=work)
        return _roster.donors(me, self._sound_fellows(), self._lead)

    def _sound_fellows(self) -> list[Status]:
        fellows = self.here.fellows()
        left_out = refused([self.here.me, *fellows])
        return [x for x in fellows if x.id not in left_out]

    def _hosts_work(self) -> int:
        return max(
            x.work for x in (self.here.me, *_roster.in_step(self.here.me, self.here.fellows(), self._lead))
        )

    def begin(self, round: int, most_steps: int, graph_of: Callable[[int], Graph]) -> int:
        """Asks the round's peers for their proposals; returns how many local steps to take."""
        fellows, now = self.here.look_around(), time.monotonic()
        me = dataclasses.replace(self.here.me, round=round)
        self._gives_way = gives_way = bool(self.donors(round))
        if not gives_way and not me.origin:  # those whose model it wanted are gone
            me = dataclasses.replace(me, origin=self._last_origin)
        level = [] if gives_way else _roster.in_step(me, fellows, self._lead)
        hosts = [x for x in self._sound_fellows() if x.phase != "joining" and x.origin == me.origin]
        if self._health.is_stalled and not self._lacks:
            self._lacks = collections.Counter(dict(enumerate(self._needs)))
        if not hosts:  # a guest then has the best model there is
            self._lacks.clear()
        phase = "joining" if gives_way or self._lacks else "training"
        work = _roster.work_after(me, level) if phase == "training" else me.work
        if self._health.has_worsened(is_alone=not hosts):
            work = 0  # so that its model replaces nobody's when it is back
        steps, timed = self._pace.begin(
            dataclasses.replace(self.here.status(), round=round), level, most_steps, now
        )
        self.here.change(round=round, origin=me.origin, work=work, began_at=now, phase=phase, full_secs=timed)
        if phase == "training":
            chosen = _roster.peers(
                me, [x for x in level if x.phase == "training" or x.round > round], graph_of
            )
        else:
            asked = {number % len(self._needs) for number in self._arrivals.rounds()}
            is_free = not gives_way and round % len(self._needs) in self._lacks.keys() - asked
            chosen = [(hosts[round % len(hosts)], 1.0)] if is_free else []
        self.peers_weight = sum(weight for _, weight in chosen)
        for peer, weight in chosen:
            if not self._arrivals.is_clogged(peer):
                self._arrivals.expect(self.here.ask(peer, "proposal", self._form, round), weight)
        self._peers = {r: ids for r, ids in self._peers.items() if r >= round - self._lead}
        self._peers[round] = {peer.id for peer, _ in chosen}
        self.here.shelf.keep_for(self._may_ask)
        return 1 if gives_way else steps  # the one step only compiles

    def _may_ask(self, round: int) -> set[str]:
        """Ids of those that may still ask for the proposal of a round. A status can overtake a question."""
        now = self.here.me.round
        return {
            x.id
            for x in self.here.fellows()
            if now - self._lead <= x.round <= round
            or x.id in self._peers.get(round, ())
            or (x.phase == "joining" and round >= now - 1)
        }

    @property
    def offers(self) -> bool:
        """Whether this member is in the graph of the round that has begun."""
        return self.here.me.phase == "training"

    @property
    def is_listened_to(self) -> bool:
        """Whether a peer or a guest will take this round's proposal."""
        return self.offers and (self.peers_weight > 0 or bool(self._joiners()))

    def _joiners(self) -> set[str]:
        return {x.id for x in self.here.fellows() if x.phase == "joining"}

    def rounds_expected(self) -> set[int]:
        """The rounds of which a proposal may still come."""
        return self._arrivals.rounds()

    def _others_drifts(self) -> list[Drift]:
        level = _roster.in_step(self.here.me, self._sound_fellows(), self._lead)
        return [x.drift for x in level if x.drift is not None]

    def needs_test(self, drift: Drift) -> bool:
        """Whether `stepped` has to be told `drift.rise`."""
        return not self._gives_way and _drift.needs_test(drift, self._others_drifts())

    def stepped(self, drift: Drift, secs: float) -> None:
        """Records the local steps, leaves the round if they did harm, and sleeps if they were too quick."""
        me = self.here.me
        if not self._gives_way and self._health.record(me.round, drift, self._others_drifts()):
            self._give_up_model()
        self.here.change(
            steps=me.steps + drift.steps,
            tokens=me.tokens + drift.steps * self._swarm.tokens_per_step,
            loss=drift.loss,
            drift=None if self._gives_way else drift,
            trouble=self._health.trouble,
        )
        self._pace.stepped(drift.steps, secs, was_compiled=not me.steps)
        self.here.shelf.keep_for(self._may_ask)

    def _give_up_model(self) -> None:
        """From now on nobody takes anything from this member, and it takes anybody's model."""
        self._last_origin, self._gives_way = self.here.me.origin or self._last_origin, True
        self.here.change(origin="", work=0, phase="joining", trouble=self._health.trouble)

    def meet(self, message: Sequence[np.ndarray], distance: Callable[[Parcel], float]) -> list[Arrival]:
        """Offers this round's proposal; returns those of the peers that are there and count, also of earlier rounds.

        distance: of a proposal from this member's own of the same round.
        """
        swarm, me, began = self._swarm, self.here.me, time.monotonic()
        round, steps = me.round, self._pace.steps
        parcel = Parcel(message, round, steps, steps * swarm.tokens_per_step, me.drift)
        self.here.shelf.offer(round, parcel if self.offers else None, self._lead)
        if self._lacks:  # otherwise a fast one would run ahead of its hosts
            self._arrivals.wait_for_begin(self._lead + 1)
        longest_secs = swarm.patience * self._pace.local_secs
        arrivals, missed = self._arrivals.collect(round, longest_secs, swarm.wait_secs)
        wait_secs = time.monotonic() - began
        if self._lacks:
            self._lacks -= collections.Counter(x.parcel.round % len(self._needs) for x in arrivals)
            if not self._lacks:
                self.here.change(work=self._hosts_work())
        elif self.offers:
            arrivals = [self._judged(x, distance(x.parcel)) for x in arrivals]
            missed += [x.peer.name for x in arrivals if not x.share]
            arrivals = [x for x in arrivals if x.share]
        now = time.monotonic()
        names = [
            tuple(x.peer.name for x in arrivals if (x.parcel.round < round) == late) for late in (False, True)
        ]
        limited = tuple(x.peer.name for x in arrivals if x.share < 1)
        swarm.last = Meeting(names[0], names[1], tuple(missed), wait_secs, limited)
        rate, self._ended_at = steps / max(now - self._ended_at, 1e-9), now
        met: dict[str, Any] = (
            {"peers": tuple(dict.fromkeys(x.peer.name for x in arrivals)), "met_at": now} if arrivals else {}
        )
        rates: dict[str, Any] = {"steps_per_sec": rate, "tokens_per_sec": rate * swarm.tokens_per_step}
        self.here.me = dataclasses.replace(self.here.me, **rates, **met, link_secs=self._arrivals.link_secs)
        if self._health.objections != me.objections:
            self.here.change(objections=self._health.objections)
        return arrivals

    def _judged(self, arrival: Arrival, distance: float) -> Arrival:
        # The status from before its steps would not show what they did.
        peer = next((x for x in self.here.fellows() if x.id == arrival.peer.id), arrival.peer)
        share = self._health.share_of(peer, arrival.parcel.round, arrival.parcel.drift, distance)
        return dataclasses.replace(arrival, share=share)

    def _look_after_itself(self) -> None:
        me, fellows = self.here.me, self.here.fellows()
        self._health.watch(me.round, fellows)
        if self._health.heed(me, fellows):
            self._give_up_model()

    # Whole models -------------------------------------------------------------------------------------------------

    def catch_up(self, form: Form) -> tuple[Parcel | None, int] | None:
        """Returns a donor's state, if this member has to take one, and the round to go on with; None if nothing changes.

        Raises:
          ValueError: this member spoils each model that it takes.
        """
        self._look_after_itself()
        self._health.check()
        if not (donors := self.donors()):
            ahead = _roster.runaways(self.here.me, self._sound_fellows(), self._lead)
            if not ahead:
                return None
            self._arrivals.forget()
            self._swarm.note(f"{ahead[0].name} is ahead with less work: going on at its round")
            return None, self._jump(max(other.round for other in ahead))
        donor, self._fetches = donors[self._fetches % len(donors)], self._fetches + 1
        self.here.change(phase="joining")
        self._arrivals.forget()
        self.here.shelf.offer(self.here.me.round, None, 0)
        parcel = self._received(self.here.ask(donor, "state", form))
        if parcel is None:
            self._swarm.note(f"{donor.name} did not hand over its model")
            return None
        kin = [x for x in self.here.fellows() if x.origin == donor.origin and x.phase != "joining"]
        front = max((x.round for x in kin), default=0)
        round = parcel.round if front - parcel.round <= self._swarm.max_age else front
        self._swarm.note(f"took the model of {donor.name} after round {parcel.round}")
        if self._brought not in (None, donor.origin):
            self._swarm.note(
                "the parameters that this member started from are not used: the swarm had begun, or had been brought "
                "others. To train these, start a new swarm with this member"
            )
        round = self._jump(round, origin=donor.origin, work=donor.work)
        self._health.begin_anew(round, donor)
        self._brought = None
        self._lacks = collections.Counter(dict(enumerate(self._needs)) if round > parcel.round else {})
        return parcel, round

    def _jump(self, round: int, **fields: Any) -> int:
        round = max(round, self.here.me.round + 1)  # checkpoints and schedules never go back
        self.here.change(round=round, **fields)
        self.here.shelf.offer(round - 1, None, 0)
        return round

    def finish(self, round: int, own: Parcel, form: Form) -> list[Parcel]:
        """Offers this member's last parameters. Returns those of all that finish, its own too unless it is joining."""
        self._arrivals.forget()
        self.here.shelf.offer(round, None, self._lead + 1)
        self._look_after_itself()
        is_sound = self.offers
        if is_sound:
            self.here.shelf.put(keep=True, final=own)
        level = self.donors() or _roster.in_step(self.here.me, self._sound_fellows(), self._lead + 1)
        self.here.change(round=round, phase="finished" if is_sound else "joining")
        requests = [self.here.ask(other, "final", form) for other in level]
        found = [(x.peer, parcel) for x in requests if (parcel := self._received(x)) is not None]
        # Whoever still receives would lose this member's share of the mean.
        self.here.change(phase="leaving")
        ids = {peer.id for peer, _ in found} | (self._joiners() if is_sound else set())
        is_needed = lambda: any(x.id in ids and x.phase != "leaving" for x in self.here.fellows())  # noqa: E731
        sent = -1
        while sent != (sent := self.here.shelf.bytes_sent) and not waited(
            lambda: not is_needed(), 3 * LEASE_SECS
        ):
            pass
        found += [(self.here.me, own)] if is_sound or not found else []
        found.sort(key=lambda x: x[0].seniority)  # all add in the same order
        self._swarm.note(f"the last model is the mean of {', '.join(peer.name for peer, _ in found)}")
        return [parcel for _, parcel in found]

    def _received(self, request: Request) -> Parcel | None:
        """The answer of a member that has to end a few rounds first."""
        parcel = request.after_rounds(self._lead + 2)
        self.here.settle(request)
        if request.problem:
            self.here.shunned.add(request.peer.id)
        return parcel
