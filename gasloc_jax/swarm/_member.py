"""Runs the host side of a swarm member's rounds: it exchanges proposals, catches up and finishes.

A proposal is a member's parameters after its local steps, and `Drift` has statistics of those steps. A model's origin is a
hash of the parameters from which it descends, and its work the rounds of all members that have gone into it. A member copies
a donor's whole model, but as a guest takes over its hosts' proposals. Peers are in sync within `_lead` rounds.
"""

import collections
import dataclasses
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gasloc_jax._gossip.graphs import Graph
from gasloc_jax._gossip.modulo import quantize_on_host
from gasloc_jax.swarm import _outliers, _roster
from gasloc_jax.swarm._access import LEASE_SECS
from gasloc_jax.swarm._arrivals import Arrival, Arrivals
from gasloc_jax.swarm._codec import Codec
from gasloc_jax.swarm._health import Health, rejected_ids
from gasloc_jax.swarm._membership import Membership
from gasloc_jax.swarm._modulo_codec import ModuloCodec
from gasloc_jax.swarm._network import wait_until
from gasloc_jax.swarm._outliers import Drift
from gasloc_jax.swarm._pace import Pace
from gasloc_jax.swarm._server import Quantizer
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._swarm import Meeting, Swarm
from gasloc_jax.swarm._transfers import Message, MessageSpec, Request


class Member:
    """Drives one member through its rounds, each of which calls `begin`, `record_steps`, `meet` and `catch_up`.

    Args:
      codec: that of the proposals.
      needs: for each fragment, how many proposals it takes to replace it. A member whose model aged on the way is a guest
        until it has had them: it offers nothing, and takes over what it gets.

    Attributes:
      peers_weight: of all its peers in the graph of the round that has begun.
    """

    def __init__(
        self, swarm: Swarm, membership: Membership, codec: Codec | ModuloCodec, needs: Sequence[int]
    ):
        self._swarm, self.membership, self._form, self._needs = swarm, membership, codec.form, needs
        self._sends_samples = codec.sample_form is not None
        if codec.sample_form is not None:
            ask = functools.partial(membership.ask_for_sample, codec.sample_form)
            membership.server.quantizer = Quantizer(ask, membership.settle, quantize_on_host, codec.form.size)
        self._lead = swarm.max_age + 1  # a status may be a round old
        self._arrivals = Arrivals(swarm.max_age, membership.settle, self._sends_samples)
        self._health = Health(lambda text: swarm.note(text), self._lead)
        self._pace, self.peers_weight = Pace(swarm, codec.exchange_bytes), 0.0
        self._peers: dict[int, set[str]] = {}  # ids, by round
        self._needs_model, self._last_origin = False, membership.me.id
        self._pretrained_origin = membership.first_origin if swarm.pretrained and swarm.round == 0 else None
        self._missing: collections.Counter[int] = collections.Counter()  # of `needs`, while it is a guest
        self._fetches, self._ended_at = 0, time.monotonic()

    def donors(self, round: int = 0) -> list[Status]:
        """Returns the members from which this one must copy a model, or [] if it keeps its own."""
        work = self._max_work_in_sync() if self._is_guest else self.membership.me.work
        me = dataclasses.replace(self.membership.me, round=max(self.membership.me.round, round), work=work)
        return _roster.donors(me, self._unrejected_peers(), self._lead)

    def _unrejected_peers(self) -> list[Status]:
        fellows = self.membership.compatible_peers()
        left_out = rejected_ids([self.membership.me, *fellows])
        return [x for x in fellows if x.id not in left_out]

    def _max_work_in_sync(self) -> int:
        """Returns the most training work that this member or a peer at about its round has behind its model."""
        me = self.membership.me
        return max(
            x.work for x in (me, *_roster.in_sync_peers(me, self.membership.compatible_peers(), self._lead))
        )

    def begin(self, round: int, most_steps: int, make_graph: Callable[[int], Graph]) -> int:
        """Announces a round and asks its peers for their proposals; returns how many local steps to take.

        A member that needs a whole model, or is a guest, has the phase "joining". A guest asks one of the `hosts`, which
        train a model of the same origin. Any other member asks its neighbours in the round's graph.
        """
        self.membership.check_frozen_weights()
        peers, now = self.membership.refresh_peers(), time.monotonic()
        me = dataclasses.replace(self.membership.me, round=round)
        self._needs_model = bool(self.donors(round))
        if not self._needs_model and not me.origin:  # those whose model it wanted are gone
            me = dataclasses.replace(me, origin=self._last_origin)
        in_sync = [] if self._needs_model else _roster.in_sync_peers(me, peers, self._lead)
        hosts = [x for x in self._unrejected_peers() if x.phase != "joining" and x.origin == me.origin]
        if not hosts:  # A guest then has the best model there is, and stops being one.
            self._missing.clear()
        elif self._health.is_stalled and not self._is_guest:
            self._become_guest()
        phase = "joining" if self._needs_model or self._is_guest else "training"
        work = _roster.work_after(me, in_sync) if phase == "training" else me.work
        if self._health.has_worsened(is_alone=not hosts):
            work = 0  # so that its model replaces nobody's when it is back
        status = dataclasses.replace(self.membership.status(), round=round)
        steps, full_secs = self._pace.begin(status, in_sync, most_steps, now)
        self.membership.update_status(
            round=round, origin=me.origin, work=work, began_at=now, phase=phase, full_secs=full_secs
        )
        if phase == "training":
            offering = [x for x in in_sync if x.phase == "training" or x.round > round]
            self._ask_for_proposals(round, _roster.peers(me, offering, make_graph))
        else:
            self._ask_for_proposals(round, self._choose_host(round, hosts))
        return 1 if self._needs_model else steps  # the one step only compiles

    def _become_guest(self) -> None:
        self._missing = collections.Counter(dict(enumerate(self._needs)))

    def _choose_host(self, round: int, hosts: list[Status]) -> list[tuple[Status, float]]:
        """Returns a host with the full weight, if this guest lacks the round's fragment and has not yet asked for it."""
        fragments = len(self._needs)
        lacking = self._missing.keys() - {number % fragments for number in self._arrivals.rounds()}
        if self._needs_model or round % fragments not in lacking:
            return []
        return [(hosts[round % len(hosts)], 1.0)]

    def _ask_for_proposals(self, round: int, chosen: Sequence[tuple[Status, float]]) -> None:
        """Asks these peers, each with its weight, and keeps this member's proposal for them in turn."""
        self.peers_weight = sum(weight for _, weight in chosen)
        for peer, weight in chosen:
            if not self._arrivals.is_backlogged(peer):
                self._arrivals.expect(self.membership.ask(peer, "proposal", self._form, round), weight)
        self._peers = {r: ids for r, ids in self._peers.items() if r >= round - self._lead}
        self._peers[round] = {peer.id for peer, _ in chosen}
        self.membership.server.keep_for(self._possible_requesters)

    def _possible_requesters(self, round: int) -> set[str]:
        """Returns the ids of members that may still request a round's proposal. A status can overtake a request."""
        now = self.membership.me.round
        return {
            x.id
            for x in self.membership.compatible_peers()
            if now - self._lead <= x.round <= round  # it has not passed that round yet
            or x.id in self._peers.get(round, ())  # it was a neighbour in that round
            or (x.phase == "joining" and round >= now - 1)  # a guest may ask for any recent proposal
        }

    @property
    def is_offering(self) -> bool:
        """Returns whether this member offers a proposal in the current round."""
        return self.membership.me.phase == "training"

    @property
    def has_receivers(self) -> bool:
        """Returns whether a peer or a guest will fetch this round's proposal."""
        return self.is_offering and (self.peers_weight > 0 or bool(self._joining_ids()))

    def _joining_ids(self) -> set[str]:
        return {x.id for x in self.membership.compatible_peers() if x.phase == "joining"}

    def rounds_expected(self) -> set[int]:
        """Returns the rounds for which a proposal may still arrive."""
        return self._arrivals.rounds()

    def _peer_round_stats(self) -> list[Drift]:
        in_sync = _roster.in_sync_peers(self.membership.me, self._unrejected_peers(), self._lead)
        return [x.drift for x in in_sync if x.drift is not None]

    def needs_test(self, drift: Drift) -> bool:
        """Returns whether this round's loss increase has to be measured before `record_steps`."""
        return not self._needs_model and _outliers.needs_test(drift, self._peer_round_stats())

    def record_steps(self, drift: Drift, secs: float) -> None:
        """Records the local steps, leaves the round if they did harm, and sleeps if they were too quick."""
        me = self.membership.me
        if not self._needs_model:
            did_harm = self._health.record(me.round, drift, self._peer_round_stats())
            if did_harm:
                self._discard_model()
        self.membership.update_status(
            steps=me.steps + drift.steps,
            tokens=me.tokens + drift.steps * self._swarm.tokens_per_step,
            loss=drift.loss,
            drift=None if self._needs_model else drift,
            trouble=self._health.trouble,
        )
        self._pace.record_steps(drift.steps, secs, was_compiled=not me.steps)
        self.membership.server.keep_for(self._possible_requesters)

    def _discard_model(self) -> None:
        """Marks this member's model as invalid, so that nobody mixes it and it copies any peer's."""
        self._last_origin, self._needs_model = self.membership.me.origin or self._last_origin, True
        self.membership.update_status(origin="", work=0, phase="joining", trouble=self._health.trouble)

    def meet(self, message: Sequence[np.ndarray], distance: Callable[[Message], float]) -> list[Arrival]:
        """Offers this round's proposal, and returns the peers' accepted proposals, including late ones of earlier rounds.

        message: the proposal's arrays. In int4 the first is the sample, which a guest offers too.
        distance: returns how far a peer's proposal is from this member's of the same round.
        """
        swarm, me, began = self._swarm, self.membership.me, time.monotonic()
        round = me.round
        self._offer(message)
        arrivals, missed = self._collect(round)
        wait_secs = time.monotonic() - began
        refused = self.membership.check_frozen_weights()  # a peer's may have been pending when it was asked
        arrivals = [x for x in arrivals if x.peer.id not in refused]
        if self._is_guest:
            self._count_received_fragments(arrivals)
        elif self.is_offering:
            # A member that trains down-weights outliers, and drops those with a share of 0.
            weighed = [self._weigh_arrival(x, distance(x.message)) for x in arrivals]
            missed += [x.peer.name for x in weighed if not x.share]
            arrivals = [x for x in weighed if x.share]
        swarm.last = Meeting(
            on_time=tuple(x.peer.name for x in arrivals if x.message.round >= round),
            late=tuple(x.peer.name for x in arrivals if x.message.round < round),
            missed=tuple(missed),
            wait_secs=wait_secs,
            limited=tuple(x.peer.name for x in arrivals if x.share < 1),
        )
        self._record_meeting(arrivals)
        if self._health.objections != me.objections:
            self.membership.update_status(objections=self._health.objections)
        return arrivals

    @property
    def _is_guest(self) -> bool:
        """Returns whether this member still lacks some fragments of the others' model."""
        return bool(self._missing)

    def _offer(self, message: Sequence[np.ndarray]) -> None:
        me, steps = self.membership.me, self._pace.steps
        proposal = Message(message, me.round, steps, steps * self._swarm.tokens_per_step, me.drift)
        sample = Message(message[:1], me.round) if self._sends_samples else None
        self.membership.server.offer(me.round, proposal if self.is_offering else None, self._lead, sample)

    def _collect(self, round: int) -> tuple[list[Arrival], list[str]]:
        """Waits for the peers' proposals. Returns those that came in time, and the names of the other peers."""
        if self._is_guest:  # or else a fast one would run ahead of its hosts
            self._arrivals.wait_for_begin(self._lead + 1)
        longest_secs = self._swarm.patience * self._pace.local_secs
        return self._arrivals.collect(round, longest_secs, self._swarm.wait_secs)

    def _count_received_fragments(self, arrivals: list[Arrival]) -> None:
        """Notes what a guest has received. With its last fragment, it has as much work behind it as its hosts."""
        self._missing -= collections.Counter(x.message.round % len(self._needs) for x in arrivals)
        if not self._is_guest:
            self.membership.update_status(work=self._max_work_in_sync())

    def _record_meeting(self, arrivals: list[Arrival]) -> None:
        """Puts this round's speed and peers into the status, which the next announcement carries."""
        now = time.monotonic()
        rate = self._pace.steps / max(now - self._ended_at, 1e-9)
        self._ended_at = now
        fields: dict[str, Any] = {"steps_per_sec": rate, "tokens_per_sec": rate * self._swarm.tokens_per_step}
        fields["link_secs"] = self._arrivals.link_secs
        if arrivals:
            fields |= {"peers": tuple(dict.fromkeys(x.peer.name for x in arrivals)), "met_at": now}
        self.membership.me = dataclasses.replace(self.membership.me, **fields)

    def _weigh_arrival(self, arrival: Arrival, distance: float) -> Arrival:
        """Sets the share by which a proposal counts, which the outlier checks may lower."""
        peer, message = arrival.peer, arrival.message
        share = self._health.proposal_share(peer, message.round, message.drift, distance)
        return dataclasses.replace(arrival, share=share)

    def _check_peer_objections(self) -> None:
        """Discards this member's model if the peers' objections to its proposals call for that."""
        me, fellows = self.membership.me, self.membership.compatible_peers()
        self._health.warn_of_excluded_peers(me.round, fellows)
        if self._health.handle_objections(me, fellows):
            self._discard_model()

    def catch_up(self, form: MessageSpec) -> tuple[Message | None, int] | None:
        """Returns a donor's state, if this member has to take one, and the round to go on with; None if nothing changes.

        Raises:
          ValueError: this member spoils each model that it takes.
        """
        self._check_peer_objections()
        self._health.check()
        if not (donors := self.donors()):  # it keeps its model, but may have to skip rounds
            ahead = _roster.runaways(self.membership.me, self._unrejected_peers(), self._lead)
            if not ahead:
                return None
            self._arrivals.forget()
            self._swarm.note(f"{ahead[0].name} is ahead with less work: going on at its round")
            return None, self._jump_to_round(max(other.round for other in ahead))
        donor = donors[self._fetches % len(donors)]  # in turn, so that one who fails is not asked for ever
        self._fetches += 1
        self.membership.update_status(phase="joining")
        self._arrivals.forget()
        self.membership.server.offer(self.membership.me.round, message=None, keep_rounds=0)
        reply = self._await_reply(self.membership.ask(donor, "state", form))
        if reply is None:
            self._swarm.note(f"{donor.name} did not hand over its model")
            return None
        return reply, self._continue_from(donor, reply)

    def _continue_from(self, donor: Status, reply: Message) -> int:
        """Takes on the donor's origin and work, and returns the next round. With an aged model, it is a guest."""
        training = [x for x in self.membership.compatible_peers() if x.phase != "joining"]
        latest_round = max((x.round for x in training if x.origin == donor.origin), default=0)
        round = reply.round if latest_round - reply.round <= self._swarm.max_age else latest_round
        self._swarm.note(f"took the model of {donor.name} after round {reply.round}")
        if self._pretrained_origin not in (None, donor.origin):
            self._swarm.note(
                "the parameters that this member started from are not used: the swarm had begun, or had been brought "
                "others. To train these, start a new swarm with this member"
            )
        round = self._jump_to_round(round, origin=donor.origin, work=donor.work)
        self._health.reset_from_donor(round, donor)
        self._pretrained_origin = None
        self._missing.clear()
        if round > reply.round:
            self._become_guest()
        return round

    def _jump_to_round(self, round: int, **fields: Any) -> int:
        """Advances to at least the next round and returns it. Requests for the skipped rounds get no proposal."""
        round = max(round, self.membership.me.round + 1)  # checkpoints and schedules never go back
        self.membership.update_status(round=round, **fields)
        self.membership.server.offer(round - 1, message=None, keep_rounds=0)
        return round

    def finish(self, round: int, own: Message, form: MessageSpec) -> list[Message]:
        """Offers this member's final parameters, and returns those to average: its partners', and its own unless joining."""
        self._arrivals.forget()
        self.membership.server.offer(round, message=None, keep_rounds=self._lead + 1)
        self._check_peer_objections()
        is_healthy = self.is_offering
        if is_healthy:
            self.membership.server.put(keep=True, final=own)
        me, unrejected = self.membership.me, self._unrejected_peers()
        partners = self.donors() or _roster.in_sync_peers(me, unrejected, self._lead + 1)
        self.membership.update_status(round=round, phase="finished" if is_healthy else "joining")
        requests = [self.membership.ask(other, "final", form) for other in partners]
        models = [(x.peer, reply) for x in requests if (reply := self._await_reply(x)) is not None]
        # Stay until the others have fetched this member's parameters, or their mean would lack them.
        self.membership.update_status(phase="leaving")
        receivers = {peer.id for peer, _ in models}
        self._wait_for_receivers(receivers | self._joining_ids() if is_healthy else receivers)
        if is_healthy or not models:
            models.append((self.membership.me, own))
        models.sort(key=lambda x: x[0].seniority)  # all add in the same order
        self._swarm.note(f"the last model is the mean of {', '.join(peer.name for peer, _ in models)}")
        return [reply for _, reply in models]

    def _wait_for_receivers(self, ids: set[str]) -> None:
        """Waits until these members are leaving too, or until no more bytes go out."""

        def all_leave() -> bool:
            return all(x.phase == "leaving" for x in self.membership.compatible_peers() if x.id in ids)

        sent_before = None
        while sent_before != self.membership.server.bytes_sent:
            sent_before = self.membership.server.bytes_sent
            if wait_until(all_leave, 3 * LEASE_SECS):
                return

    def _await_reply(self, request: Request) -> Message | None:
        """Returns a peer's reply, which may take a few of its rounds, or None. A peer with an invalid reply is shunned."""
        reply = request.after_rounds(self._lead + 2)
        self.membership.settle(request)
        if request.problem:
            self.membership.shunned.add(request.peer.id)
        return reply
