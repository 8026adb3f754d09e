"""Being in a swarm: how a member enters and leaves it, what it tells of itself, and whom it knows."""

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
from gasloc_jax.swarm._about import About
from gasloc_jax.swarm._access import LEASE_SECS, Address, free_address
from gasloc_jax.swarm._network import Network, waited
from gasloc_jax.swarm._shelf import Shelf
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._swarm import Swarm
from gasloc_jax.swarm._transfers import Form, Kind, Request

_ALONE_SECS = 3.0  # that a member with a model of its own looks for the others
_HEAD_START_SECS = 1e9  # in seniority, by which members of all versions decide whose first parameters count


class Presence:
    """Enters the swarm, and waits for as many members as the settings ask for.

    Args:
      terms: what all members must have in common, by name.
      origin, work: see `Status`. `swarm.round` is the first round.

    Attributes:
      me: the member's status. Other threads read it; `change` also sends it.
      first_origin: the one that it came with.
      shelf: what it offers.
      shunned: ids of members that no longer count as fellows.

    Raises:
      ValueError: the members at `swarm.join` have other terms.
      OSError: it cannot listen, or it is new and nobody answers.
    """

    def __init__(self, swarm: Swarm, terms: Mapping[str, str], origin: str, work: int):
        self._swarm, self._about = swarm, About(terms, swarm.about)
        id, host = secrets.token_hex(8), re.sub(r"[^\w-]", "", socket.gethostname().partition(".")[0])
        name = swarm.name or f"{host[:20]}-{id[:4]}"
        self.me = Status(
            id, name, time.time(), self._about.digest, origin, work, slot=swarm.slot, round=swarm.round
        )
        self.first_origin = origin
        self.shelf = Shelf(self.me.terms)
        self.shelf.put(keep=True, about=self._about.parcel())
        self.shunned: set[str] = set()
        self._said: collections.deque[str] = collections.deque(maxlen=64)
        self._company: dict[str, Status] = {}
        self._strangers: dict[str, Request] = {}  # for their terms
        self._bytes_received = 0
        self._network: Any = None
        must_find = self._connect()
        atexit.register(self.close)
        try:
            self._enter(must_find)
        except BaseException:
            self.close()
            raise

    def status(self) -> Status:
        network = self._network
        return dataclasses.replace(
            self.me,
            bytes_sent=self.shelf.bytes_sent,
            bytes_received=self._bytes_received,
            addresses=() if network is None else network.addresses(),
            sees=() if network is None else network.names(),
        )

    def fellows(self) -> list[Status]:
        """The other members with the same terms."""
        return [x for x in self._network.others() if x.terms == self.me.terms and x.id not in self.shunned]

    def change(self, **fields: Any) -> None:
        self.me = dataclasses.replace(self.me, **fields)
        self._network.publish()

    def look_around(self) -> list[Status]:
        """The fellows, after giving way with the slot and telling the user who came, went or is refused."""
        fellows = {other.id: other for other in self.fellows()}
        for id in fellows.keys() - self._company.keys():
            self._swarm.note(f"{fellows[id].name} is in the swarm")
        for id in self._company.keys() - fellows.keys():
            self._swarm.note(f"{self._company[id].name} is gone")
        self._company = fellows
        self._strangers = {
            other.id: self._strangers.get(other.id) or self.ask(other, "about", None)
            for other in self._network.others()
            if other.terms != self.me.terms
        }
        for request in self._strangers.values():
            if request.done.is_set():
                differences = self._about.differences(About.read(request.parcel()))
                self._say_once(f"{request.peer.name} is refused: {differences}")
        if (slot := _roster.free_slot(self.me, list(fellows.values()))) != self.me.slot:
            self.change(slot=slot)
        return list(fellows.values())

    def ask(self, peer: Status, kind: Kind, form: Form | None, round: int = 0) -> Request:
        return Request(self._network, peer, kind, round, form, self.me.id, self.me.terms)

    def settle(self, request: Request) -> None:
        """Ends a request, counts its bytes, and tells the user if its answer is refused."""
        request.cancel()
        self._bytes_received += request.received
        if request.problem:
            self._say_once(f"the {request.kind} of {request.peer.name} is refused: {request.problem}")

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.append(text)
            self._swarm.note(text)

    # Coming and going ---------------------------------------------------------------------------------------------

    def _connect(self) -> bool:
        """Opens the network. Returns whether somebody is expected to be there."""
        swarm = self._swarm

        def open_network(listen: Address | None, join: Sequence[Address]) -> None:
            hooks = self._say_once, self.me.id, self.status, self.shelf.on_question
            self._network = Network(swarm.access, listen, [x for x in join if x != listen], *hooks)

        is_near = all(address.is_loopback for address in swarm.join)
        if swarm.listen is None and len(swarm.join) == 1 and is_near:
            try:
                open_network(swarm.join[0], ())
                return False
            except OSError:  # a member is there already
                pass
        open_network(swarm.listen or (free_address(swarm.access.protocol) if is_near else None), swarm.join)
        return bool(swarm.join) and swarm.listen not in swarm.join

    def _enter(self, must_find: bool) -> None:
        swarm, is_new = self._swarm, self.me.round == 0
        secs = swarm.join_secs if must_find and is_new else min(swarm.join_secs, _ALONE_SECS)
        if self._network.wait_for_company(secs if self._network.join else 0.0):
            others = self._network.others()
            if others and not self.fellows():
                theirs = About.read(self.ask(others[0], "about", None).after_rounds(0))
                raise ValueError(
                    f"a member must train what the swarm trains, but against {others[0].name}, "
                    f"{self._about.differences(theirs)}. Start it with the swarm's settings."
                )
        elif must_find and not self._network.has_relay():
            if is_new:
                raise ConnectionError(self._network.why_nobody(secs))
            swarm.note(f"{self._network.why_nobody(secs)} This member is training alone until one answers")
        if is_new and any(other.round > 0 and other.phase != "joining" for other in self.fellows()):
            self.change(origin="")
        elif is_new and swarm.pretrained:
            self.change(since=self.me.since - _HEAD_START_SECS)
        self.change(
            phase="joining" if _roster.donors(self.me, self.fellows(), swarm.max_age + 1) else "training"
        )
        self.look_around()
        if is_new and swarm.wait_for > 1:
            if len(self.fellows()) + 1 < swarm.wait_for:
                swarm.note(f"waiting until there are {swarm.wait_for} members")
            waited(self._is_complete, math.inf)

    def _is_complete(self) -> bool:
        """Whether enough members are there, each with a slot of its own and knowing whether it keeps its model."""
        fellows = self.look_around()
        slots = {
            other.slot for other in fellows if other.phase != "joining" or other.origin != self.me.origin
        }
        return len(slots | {self.me.slot}) >= self._swarm.wait_for or any(
            x.round > self.me.round for x in fellows
        )

    def close(self) -> None:
        atexit.unregister(self.close)
        self.change(phase="leaving")
        self.shelf.close(LEASE_SECS)
        self._network.close()
