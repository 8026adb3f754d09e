"""Serves a member's proposals and model to its peers, and holds their requests until the data exists."""

import collections
import contextlib
import dataclasses
import json
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from gasloc_jax.swarm._status import ID, is_count
from gasloc_jax.swarm._transfers import HEADER, Kind, Message, chunk_bytes, parse_json_object

MAX_QUESTIONS, MAX_QUESTIONS_OF_ONE = 256, 16  # that a member holds or answers at a time


@dataclasses.dataclass(frozen=True, eq=False)
class _PendingQuery:
    query: Any
    asker: str
    kind: str
    round: int


class MessageServer:
    """Stores messages by kind and round, and answers each request in its own thread.

    Attributes:
      bytes_sent: in answers so far.
    """

    def __init__(self, terms: str):
        self.bytes_sent, self._terms = 0, terms
        self._changed = threading.Condition()
        self._parcels: dict[tuple[str, int], Message] = {}
        self._held: list[_PendingQuery] = []
        self._open: collections.Counter[str] = collections.Counter()  # by asker: held or being answered
        self._served: set[tuple[str, str, int]] = set()
        self._next_round = 0  # no proposal of an earlier round is still to come

    def on_question(self, query: Any) -> None:
        """Queues a peer's request, unless it is malformed, is for other settings, or too many are open."""
        asked = parse_json_object(b"" if query.payload is None else query.payload.to_bytes())
        asker, kind, round = (asked.get(name) for name in ("asker", "kind", "round"))
        fits = isinstance(asker, str) and ID.fullmatch(asker) and isinstance(kind, str) and is_count(round)
        with self._changed:
            if (
                not fits
                or (kind != "about" and asked.get("terms") != self._terms)
                or self._open[asker] >= MAX_QUESTIONS_OF_ONE  # type: ignore[index]
                or self._open.total() >= MAX_QUESTIONS
            ):
                query.drop()
                return
            self._open[asker] += 1  # type: ignore[index]
            self._held.append(_PendingQuery(query, asker, kind, round if kind == "proposal" else 0))  # type: ignore[arg-type]
            self._serve_pending()

    def offer(self, round: int, message: Message | None, keep_rounds: int) -> None:
        """Offers the proposal of a round, or none, and forgets those that are older than so many rounds."""
        with self._changed:
            self._next_round = round + 1
            is_kept = lambda kind, number: kind != "proposal" or round - keep_rounds <= number < round  # noqa: E731
            self._parcels = {key: x for key, x in self._parcels.items() if is_kept(*key)}
            self._served = {key for key in self._served if is_kept(*key[1:])}
            if message is not None:
                self._parcels["proposal", round] = message
            self._serve_pending()

    def keep_for(self, askers: Callable[[int], set[str]]) -> None:
        """Frees each proposal that was sent to all who may ask for it, given by their ids for a round."""
        with self._changed:
            self._parcels = {
                (kind, round): message
                for (kind, round), message in self._parcels.items()
                if kind != "proposal" or any((id, kind, round) not in self._served for id in askers(round))
            }

    def put(self, keep: bool = False, **messages: Message) -> None:
        """Answers the questions of these kinds that wait, and with `keep` later ones too."""
        with self._changed:
            self._parcels |= {(kind, 0): message for kind, message in messages.items()}
            self._serve_pending()
            for kind in () if keep else messages:
                del self._parcels[kind, 0]

    def is_asked_for(self, *kinds: Kind) -> bool:
        """Returns whether a request of one of these kinds is waiting for its answer."""
        with self._changed:
            return any(pending.kind in kinds for pending in self._held)

    def close(self, secs: float) -> None:
        """Ends the questions that wait, and gives the answers under way so long to go out."""
        with self._changed:
            for pending in self._held:
                self._finish_query(pending)
            self._held = []
            self._changed.wait_for(lambda: not self._open, secs)

    def _serve_pending(self) -> None:
        """Answers the requests whose message is ready, and drops those that will get none. It needs the lock."""
        held, self._held = self._held, []
        for pending in held:
            key = (pending.asker, pending.kind, pending.round)
            message = self._parcels.get(key[1:])
            if message is not None and key not in self._served:
                if pending.kind == "proposal":
                    self._served.add(key)
                threading.Thread(target=self._send, args=(pending, message), daemon=True).start()
            elif self._may_be_answered_later(pending):
                self._held.append(pending)
            else:
                self._finish_query(pending)

    def _may_be_answered_later(self, pending: _PendingQuery) -> bool:
        if pending.kind == "proposal":
            return pending.round >= self._next_round
        return pending.kind in ("state", "params", "final")

    def _send(self, pending: _PendingQuery, message: Message) -> None:
        """Sends a header and then the arrays, in chunks whose size follows the link's speed."""
        query, header = pending.query, {name: getattr(message, name) for name in HEADER}
        try:
            # zenoh's own error, once the session is closed.
            with contextlib.suppress(Exception):
                query.reply(
                    query.key_expr, json.dumps(header | {"terms": self._terms, "drift": message.drift})
                )
                began, sent = time.monotonic(), 0
                for array in message.arrays:
                    data = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
                    while data.size:
                        size = min(chunk_bytes(sent, time.monotonic() - began), data.size)
                        query.reply(query.key_expr, data[:size].tobytes())
                        data, sent = data[size:], sent + size
                        with self._changed:
                            self.bytes_sent += size
        finally:
            with self._changed:
                self._finish_query(pending)

    def _finish_query(self, pending: _PendingQuery) -> None:
        _run_in_background(pending.query.drop)
        self._open -= collections.Counter([pending.asker])
        self._changed.notify_all()


def _run_in_background(send: Callable[[], Any]) -> None:
    """Runs `send` in a daemon thread, since even closing a query queues behind the data on a slow link."""
    threading.Thread(target=send, daemon=True).start()
