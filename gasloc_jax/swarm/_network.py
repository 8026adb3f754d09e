"""Connects to a swarm by zenoh, tracks which members are alive and their statuses, and sends requests.

Nothing here blocks the training thread, which a suspended member would otherwise hold up for seconds.
"""

import collections
import contextlib
import json
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from gasloc_jax.swarm._access import LEASE_SECS, Access, Address
from gasloc_jax.swarm._reachability import probe_addresses
from gasloc_jax.swarm._status import Status

_ALIVE, _STATUS, _ASK = "gasloc/alive", "gasloc/status", "gasloc/ask"
_HEARTBEAT_SECS = 2.0
_RECONNECT_SECS = 0.5
_ALONE_SECS = 3.0  # after which a member looks for the others wherever it has known them
_SETTLE_SECS = 0.3  # in which members that were found through the first one connect
_UNSEEN_SECS = 1.5 * LEASE_SECS  # for which others may still hear of a member that is gone
_KNOWN_ADDRESSES = 16
_MAX_LISTED_NAMES = 32
_QUESTION_SECS = 86400.0  # zenoh's own timeout; whoever asks has a shorter one


def _import_zenoh() -> Any:
    try:
        import zenoh
    except ImportError as error:
        raise ValueError(
            'a swarm needs the package eclipse-zenoh, which is missing. Install it: pip install "eclipse-zenoh<2".'
        ) from error
    return zenoh


def open_session(
    access: Access, listen: Address | None, connect: Sequence[Address], is_relay: bool = False
) -> Any:
    """Opens a zenoh.Session, or returns None for a client whose connection nobody accepts.

    Raises:
      OSError: the address cannot be listened on.
    """
    zenoh = _import_zenoh()
    config = zenoh.Config()
    for path, value in access.settings(listen, connect, is_relay).items():
        config.insert_json5(path, json.dumps(value))
    try:
        return zenoh.open(config)
    except zenoh.ZError as error:
        if listen is None:
            return None
        # zenoh's text is a chain of causes, followed by a path in its own source.
        reason = str(error).partition(" at /")[0].rpartition(": ")[2]
        who = "a relay" if is_relay else "a member"
        raise OSError(f"{who} cannot listen on {listen}: {reason}.") from None


def wait_until(condition: Callable[[], bool], secs: float) -> bool:
    """Polls `condition` for up to `secs` seconds, and returns whether it became true."""
    until = time.monotonic() + secs
    while not condition():
        if time.monotonic() >= until:
            return False
        time.sleep(0.02)
    return True


class Network:
    """Manages a zenoh session, and reopens it when it has lost all peers.

    zenoh forwards messages to clients, but not between listening members. So a listener that nobody reaches, and that misses
    a member which others see, becomes a client for as long as it has peers.

    Args:
      listen: None for a client.
      join: addresses that are tried again and again.
      id: of this member; None only looks on.
      status: returns this member's status.
      on_question: is given each zenoh.Query to this member, and must not wait.
      note: gets messages for the user, from other threads.

    Raises:
      OSError: the address cannot be listened on.
    """

    def __init__(
        self,
        access: Access,
        listen: Address | None,
        join: Sequence[Address],
        note: Callable[[str], Any],
        id: str | None = None,
        status: Callable[[], Status] | None = None,
        on_question: Callable[[Any], Any] | None = None,
    ):
        self._zenoh, self._access, self._note = _import_zenoh(), access, note
        self._own_address, self.join = listen, list(join)  # as configured
        self._listen, self._connect = listen, list(join)  # of the present session
        self._obstacles: dict[Address, str] = {}  # as of a client's last try
        self._unseen_since: dict[str, float] = {}  # by name
        self._id, self._status, self._on_question = id, status, on_question
        self._alive: set[str] = set()
        self._statuses: dict[str, Status] = {}
        self._known: dict[Address, None] = {}  # the latest last
        self._refusal = ""  # of the last status that could not be read
        self._session: Any = None
        self._declared: list[Any] = []
        self._unsent: queue.SimpleQueue[bool] = queue.SimpleQueue()  # False ends the thread
        self._open_session()
        self._keeper = threading.Thread(target=self._heartbeat_loop, daemon=True, name="swarm")
        self._keeper.start()

    def others(self) -> list[Status]:
        """Returns the statuses of the other members that are alive."""
        return [status for id, status in dict(self._statuses).items() if id in self._alive]

    def wait_for_peers(self, secs: float) -> bool:
        """Waits up to `secs` for a member and then for all statuses, and returns whether there is a member.

        Raises:
          ValueError: no status can be read.
        """
        if not wait_until(lambda: bool(self._alive) or self.has_relay(), secs):
            return False
        if not wait_until(lambda: bool(self._alive), _ALONE_SECS):  # a relay answers, but has no member yet
            return False
        time.sleep(_SETTLE_SECS)
        wait_until(lambda: set(self._alive) <= self._statuses.keys(), 2 * _HEARTBEAT_SECS)
        if self._refusal and not self.others():
            raise ValueError(
                f"a member answers, but its status is refused: {self._refusal}. Install the same version on all machines."
            )
        return bool(self.others())

    def has_relay(self) -> bool:
        session = self._session
        return session is not None and bool(session.info.routers_zid())

    def explain_no_peers(self, secs: float) -> str:
        """Says why nobody was found at the addresses of `join`, and what to change."""
        not_accepted = (
            "Port {0.port} of {0.host} is open, but the connection is not accepted. Use the same password or "
            "certificates as the swarm, which without them admits only the user who started it. Check that the port is "
            "a member's, of the same version."
        )
        if self.has_relay():
            reasons = ["The relay there has no members yet. Start one."]
        else:
            are_all_probed = set(self.join) <= self._obstacles.keys()
            obstacles = self._obstacles if are_all_probed else probe_addresses(self.join)
            reasons = [obstacles[address] or not_accepted.format(address) for address in self.join]
        return f"no member answered at {', '.join(map(str, self.join))} in {secs:g} s. {' '.join(reasons)}"

    def names(self) -> tuple[str, ...]:
        """Returns the names of the members that this one sees, for its status."""
        return tuple(x.name for x in sorted(self.others(), key=lambda x: x.seniority)[:_MAX_LISTED_NAMES])

    def publish(self) -> None:
        """Makes the background thread send the status now."""
        self._unsent.put(True)

    def ask(
        self,
        id: str,
        question: dict[str, Any],
        on_reply: Callable[[Any], Any],
        on_end: Callable[[], Any],
        is_urgent: bool = False,
    ) -> Callable[[], Any]:
        """Sends a request, and returns a function that cancels it. The callbacks must not block."""
        zenoh, session, token = self._zenoh, self._session, self._zenoh.CancellationToken()
        # The answer inherits the priority. Statuses overtake both.
        priority = zenoh.Priority.DATA if is_urgent else zenoh.Priority.DATA_LOW

        def send() -> None:
            if session is None:
                on_end()
                return
            try:
                session.get(
                    f"{_ASK}/{id}",
                    zenoh.handlers.Callback(on_reply, on_end, indirect=False),
                    payload=json.dumps(question),
                    consolidation=zenoh.ConsolidationMode.NONE,
                    timeout=_QUESTION_SECS,
                    priority=priority,
                    cancellation_token=token,
                )
            except zenoh.ZError:
                on_end()

        threading.Thread(target=send, daemon=True).start()
        return token.cancel

    def addresses(self) -> tuple[str, ...]:
        """Returns the addresses at which the others can reach this member."""
        listen, session = self._listen, self._session
        if listen is None:
            return ()
        if not listen.is_every_interface:
            return (str(listen),)
        links = session.info.links() if session else ()
        hosts = {link.src.removeprefix("tls/").rpartition(":")[0] for link in links}
        return tuple(f"{host}:{listen.port}" for host in sorted(hosts))

    def close(self) -> None:
        self._unsent.put(False)
        self._keeper.join()
        self._close_session()

    def _open_session(self) -> None:
        """Opens the Zenoh session and its subscriptions. A member that does not listen needs a reachable address."""
        zenoh, connect = self._zenoh, self._connect
        if self._listen is None:  # zenoh would wait for each silent address in turn
            self._obstacles = probe_addresses(connect)
            if not (connect := [address for address in connect if not self._obstacles[address]]):
                return
        if (session := open_session(self._access, self._listen, connect)) is None:
            return
        direct = lambda handler: zenoh.handlers.Callback(handler, indirect=False)  # noqa: E731
        declared = [session.declare_subscriber(f"{_STATUS}/*", direct(self._on_status))]
        if self._on_question is not None:
            declared.append(session.declare_queryable(f"{_ASK}/{self._id}", direct(self._on_question)))
        liveliness = session.liveliness()
        declared.append(
            liveliness.declare_subscriber(f"{_ALIVE}/*", direct(self._on_liveliness), history=True)
        )
        if self._id is not None:
            declared.append(liveliness.declare_token(f"{_ALIVE}/{self._id}"))
        self._session, self._declared = session, declared

    def _close_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            with contextlib.suppress(self._zenoh.ZError):
                session.close()
        self._declared = []
        self._alive.clear()

    def _on_liveliness(self, sample: Any) -> None:
        """Forgets a peer that has gone, or sends this member's status to one that has appeared."""
        id = str(sample.key_expr).rpartition("/")[2]
        if sample.kind != self._zenoh.SampleKind.PUT:
            self._alive.discard(id)
            self._statuses.pop(id, None)
        elif id != self._id:
            self._alive.add(id)
            self.publish()

    def _on_status(self, sample: Any) -> None:
        id = str(sample.key_expr).rpartition("/")[2]
        if id == self._id:
            return
        try:
            status = Status.decode(sample.payload.to_bytes())
        except (ValueError, RecursionError) as error:
            self._refusal = str(error)
            self._note(
                f"member {id[:16]!r} is ignored, because its status cannot be read: {error}. "
                "Install the same version on all machines."
            )
            return
        if status.id == id:
            self._statuses[id] = status

    def _heartbeat_loop(self) -> None:
        """Sends statuses periodically, and reconnects to discovered members, which zenoh itself forgets."""
        last_peer_at = time.monotonic()
        while True:
            goes_on = self._await_next_status()
            self._send_status()
            if not goes_on:
                return
            self._remember_addresses()
            if self._alive:
                last_peer_at = time.monotonic()
            addresses = list(dict.fromkeys([*self.join, *self._known]))
            if self._is_unreachable_listener():
                self._reopen_session(listen=None, connect=addresses)  # as a client
                last_peer_at = time.monotonic()
                continue
            # A member that has been alone for a while listens again, and tries the addresses that it has learnt since.
            has_become_client = self._listen != self._own_address
            can_try_more = has_become_client or not set(addresses) <= set(self._connect)
            is_alone = time.monotonic() - last_peer_at > _ALONE_SECS
            if self._session is None or (is_alone and can_try_more):
                self._reopen_session(listen=self._own_address, connect=addresses)

    def _await_next_status(self) -> bool:
        """Waits until a status is due or asked for, and empties the queue. Returns False if `close` was called."""
        entries = []
        with contextlib.suppress(queue.Empty):
            entries.append(self._unsent.get(timeout=_HEARTBEAT_SECS if self._session else _RECONNECT_SECS))
            while True:
                entries.append(self._unsent.get_nowait())
        return all(entries)

    def _reopen_session(self, listen: Address | None, connect: list[Address]) -> None:
        self._close_session()
        self._listen, self._connect, self._unseen_since = listen, connect, {}
        try:
            self._open_session()
        except OSError as error:
            self._note(str(error))

    def _is_unreachable_listener(self) -> bool:
        """Returns, with a warning, whether nobody connects to this member while it misses a peer that others see."""
        if self._status is None or (session := self._session) is None:
            return False
        others, now, listen = self.others(), time.monotonic(), self._listen
        seen = collections.Counter([self._status().name, *(x.name for x in others)])
        # Maps each member that only a peer sees to that peer. Names are counted, since they need not be unique.
        heard_by = {name: x.name for x in others for name in collections.Counter([x.name, *x.sees]) - seen}
        self._unseen_since = {name: self._unseen_since.get(name, now) for name in heard_by}
        name = next((name for name, since in self._unseen_since.items() if now - since > _UNSEEN_SECS), None)
        if name is None:
            return False
        problem = f"{heard_by[name]} hears {name}, whom this member cannot reach"
        # If others do reach its port, or it has none, closing that would not help.
        if listen is None or any(link.src.endswith(f":{listen.port}") for link in session.info.links()):
            self._note(
                f"{problem}: the two may read the same text. Let both join the same members, or one relay"
            )
            return False
        self._note(
            f"{problem}, and nobody reaches this one at {listen}. It stops listening, so that {heard_by[name]} passes its "
            "messages on. For a direct connection, forward that port on the router"
        )
        return True

    def _send_status(self) -> None:
        if self._status is not None and self._session is not None:
            with contextlib.suppress(self._zenoh.ZError):
                priority = self._zenoh.Priority.INTERACTIVE_HIGH
                self._session.put(f"{_STATUS}/{self._id}", self._status().encode(), priority=priority)

    def _remember_addresses(self) -> None:
        """Keeps the peers' most recent addresses, for reconnecting if those of `join` stop answering."""
        configured = filter(None, [*self.join, self._own_address])
        spans_machines = any(not address.is_loopback for address in configured)
        for status in self.others():
            for text in status.addresses:
                with contextlib.suppress(ValueError):  # unprotected, or no address
                    address = self._access.address(text, "address")
                    # The loopback of another machine is not ours, and a swarm on loopback stays there.
                    if address.is_loopback != spans_machines and address != self._own_address:
                        self._known.pop(address, None)
                        self._known[address] = None
        self._known = dict.fromkeys(list(self._known)[-_KNOWN_ADDRESSES:])
