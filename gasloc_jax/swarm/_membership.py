"""Joins and leaves a swarm, publishes the member's status, and tracks its peers.

Terms are the settings that all members must share, and a slot is a member's place in the gossip graph. A model's origin is a
hash of the parameters from which it descends, and `frozen` is a hash of its frozen weights.
"""

import atexit
import collections
import dataclasses
import math
import re
import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any

from gasloc_jax.swarm import _roster
from gasloc_jax.swarm._access import LEASE_SECS, Address, free_address
from gasloc_jax.swarm._metadata import Metadata
from gasloc_jax.swarm._network import Network, wait_until
from gasloc_jax.swarm._server import MessageServer
from gasloc_jax.swarm._status import Status, frozen_weights_differ
from gasloc_jax.swarm._swarm import Swarm
from gasloc_jax.swarm._transfers import Kind, MessageSpec, Request

_ALONE_SECS = 3.0  # that a member with a model of its own looks for the others
_HEAD_START_SECS = 1e9  # in seniority, by which members of all versions decide whose first parameters count


class Membership:
    """Enters the swarm, and waits for as many members as the settings ask for.

    Args:
      terms: what all members must have in common, by name.
      origin, work, frozen: see `Status`. `swarm.round` is the first round.

    Attributes:
      me: the member's status. Other threads read it; `update_status` also sends it.
      first_origin: the one that it came with.
      server: serves what it offers.
      shunned: ids of members that no longer count as fellows.

    Raises:
      ValueError: the members at `swarm.join` have other terms.
      OSError: it cannot listen, or it is new and nobody answers.
    """

    def __init__(self, swarm: Swarm, terms: Mapping[str, str], origin: str, work: int, frozen: str = ""):
        self._swarm, self._about = swarm, Metadata(terms, swarm.about)
        id, host = secrets.token_hex(8), re.sub(r"[^\w-]", "", socket.gethostname().partition(".")[0])
        name = swarm.name or f"{host[:20]}-{id[:4]}"
        status = Status(id, name, since=time.time(), terms=self._about.digest, origin=origin, work=work)
        self.me = dataclasses.replace(status, slot=swarm.slot, round=swarm.round, frozen=frozen)
        self.first_origin = origin
        self.server = MessageServer(self.me.terms)
        self.server.put(keep=True, about=self._about.message())
        self.shunned: set[str] = set()
        self._said: collections.deque[str] = collections.deque(maxlen=64)
        self._company: dict[str, Status] = {}
        self._strangers: dict[str, Request] = {}  # for their terms
        self._predecessors: set[str] = set()  # ids of the members that were there first
        self._bytes_received = 0
        self._network: Any = None
        must_find = self._connect()
        atexit.register(self.close)
        try:
            self._join_swarm(must_find)
        except BaseException:
            self.close()
            raise

    def status(self) -> Status:
        """Returns this member's status with its current byte counts and connections."""
        network = self._network
        return dataclasses.replace(
            self.me,
            bytes_sent=self.server.bytes_sent,
            bytes_received=self._bytes_received,
            addresses=() if network is None else network.addresses(),
            sees=() if network is None else network.names(),
        )

    def compatible_peers(self) -> list[Status]:
        """Returns the other members that have the same shared settings and frozen weights."""
        peers = [x for x in self._network.others() if x.terms == self.me.terms and x.id not in self.shunned]
        return [x for x in peers if not frozen_weights_differ(self.me, x)]

    def check_frozen_weights(self) -> set[str]:
        """Returns the ids of the members that are refused for their frozen weights.

        Raises:
          ValueError: this member's differ from those of the oldest one that it joined. It has then left.
        """
        others = [x for x in self._network.others() if x.terms == self.me.terms]
        others.sort(key=lambda x: x.seniority)
        oldest = next((x for x in others if x.frozen and x.id in self._predecessors), self.me)
        if frozen_weights_differ(self.me, oldest):
            self._swarm.close()
            raise ValueError(
                f"this member's frozen weights differ from those of {oldest.name}, so what they train cannot be averaged. "
                f"Load the base model from the same file as {oldest.name}. Move arrays that are meant to differ out of the "
                "model, into the batch or the loss function."
            )
        if oldest.frozen == self.me.frozen:  # admitted for good
            self._predecessors.clear()
        refused = [x for x in others if frozen_weights_differ(self.me, x)]
        for other in refused:
            self._log_once(f"{other.name} is refused: its frozen weights differ")
        return {x.id for x in refused}

    def update_status(self, **fields: Any) -> None:
        self.me = dataclasses.replace(self.me, **fields)
        self._network.publish()

    def refresh_peers(self) -> list[Status]:
        """Returns the compatible peers, after resolving slot conflicts and reporting who joined, left or is rejected."""
        peers = {other.id: other for other in self.compatible_peers()}
        for id in peers.keys() - self._company.keys():
            self._swarm.note(f"{peers[id].name} is in the swarm")
        for id in self._company.keys() - peers.keys():
            self._swarm.note(f"{self._company[id].name} is gone")
        self._company = peers
        # A member with other settings is asked for them once, so that the log can say what differs.
        self._strangers = {
            other.id: self._strangers.get(other.id) or self.ask(other, "about", form=None)
            for other in self._network.others()
            if other.terms != self.me.terms
        }
        for request in self._strangers.values():
            if request.done.is_set():
                differences = self._about.differences(Metadata.read(request.message()))
                self._log_once(f"{request.peer.name} is refused: {differences}")
        if (slot := _roster.free_slot(self.me, list(peers.values()))) != self.me.slot:
            self.update_status(slot=slot)
        return list(peers.values())

    def ask(self, peer: Status, kind: Kind, form: MessageSpec | None, round: int = 0) -> Request:
        """Sends a request to a peer without waiting. `form` has the shapes and dtypes that the answer must have."""
        return Request(self._network, peer, kind, round, form, self.me.id, self.me.terms)

    def ask_for_sample(self, form: MessageSpec, id: str, round: int) -> Request:
        """Requests the sample of a member that has asked for a proposal, and whose status may not have arrived yet."""
        peer = next((x for x in self._network.others() if x.id == id), Status(id, name=id, since=0.0))
        return self.ask(peer, "sample", form, round)

    def settle(self, request: Request) -> None:
        """Ends a request, counts its bytes, and tells the user if its answer is refused."""
        request.cancel()
        self._bytes_received += request.received
        if request.problem:
            self._log_once(
                f"the {request.kind} of {request.peer.name} is refused: {request.problem}. "
                "If this repeats, check that member's log, version and settings."
            )

    def _log_once(self, text: str) -> None:
        if text not in self._said:
            self._said.append(text)
            self._swarm.note(text)

    def _connect(self) -> bool:
        """Opens the network. Returns whether somebody is expected to be there."""
        swarm = self._swarm

        def open_network(listen: Address | None, join: Sequence[Address]) -> None:
            hooks = self._log_once, self.me.id, self.status, self.server.on_question
            self._network = Network(swarm.access, listen, [x for x in join if x != listen], *hooks)

        is_local = all(address.is_loopback for address in swarm.join)
        # On one machine all members may be given the same address: the first one listens there, and the others join it.
        if swarm.listen is None and len(swarm.join) == 1 and is_local:
            try:
                open_network(swarm.join[0], ())
                return False
            except OSError:  # a member is there already
                pass
        open_network(swarm.listen or (free_address() if is_local else None), swarm.join)
        return bool(swarm.join) and swarm.listen not in swarm.join

    def _join_swarm(self, must_find: bool) -> None:
        """Finds the peers, decides whether to fetch their model, and waits for a quorum."""
        swarm = self._swarm
        is_new = self.me.round == 0
        self._find_peers(must_find, is_new)
        peers = self.compatible_peers()
        self._predecessors = {x.id for x in peers if x.steps or x.seniority < self.me.seniority}
        if is_new and any(x.round > 0 and x.phase != "joining" for x in peers):
            self.update_status(origin="")  # the swarm has begun, so this member must copy its model
        elif is_new and swarm.pretrained:
            self.update_status(since=self.me.since - _HEAD_START_SECS)  # the oldest member's model wins
        donors = _roster.donors(self.me, self.compatible_peers(), swarm.max_age + 1)
        self.update_status(phase="joining" if donors else "training")
        self.refresh_peers()
        if is_new and swarm.wait_for > 1:
            if len(self.compatible_peers()) + 1 < swarm.wait_for:
                swarm.note(f"waiting until there are {swarm.wait_for} members")
            wait_until(self._has_quorum, math.inf)

    def _find_peers(self, must_find: bool, is_new: bool) -> None:
        """Waits for peers. Raises if all have other settings, or if a new member must find one and does not."""
        swarm, network = self._swarm, self._network
        secs = swarm.join_secs if must_find and is_new else min(swarm.join_secs, _ALONE_SECS)
        if network.wait_for_peers(secs if network.join else 0.0):
            others = network.others()
            if others and not self.compatible_peers():
                theirs = Metadata.read(self.ask(others[0], "about", None).after_rounds(0))
                raise ValueError(
                    f"this member's settings differ from those of {others[0].name}: {self._about.differences(theirs)}. "
                    "Start it with the swarm's settings."
                )
        elif must_find and not network.has_relay():
            if is_new:
                raise ConnectionError(network.explain_no_peers(secs))
            swarm.note(f"{network.explain_no_peers(secs)} This member is training alone until one answers")

    def _has_quorum(self) -> bool:
        """Returns whether enough members have joined, each with its own slot and a decision on whose model to use."""
        peers = self.refresh_peers()
        slots = {other.slot for other in peers if other.phase != "joining" or other.origin != self.me.origin}
        has_begun = any(x.round > self.me.round for x in peers)
        return has_begun or len(slots | {self.me.slot}) >= self._swarm.wait_for

    def close(self) -> None:
        atexit.unregister(self.close)
        self.update_status(phase="leaving")
        self.server.close(LEASE_SECS)
        self._network.close()
