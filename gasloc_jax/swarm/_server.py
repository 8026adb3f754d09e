"""Serves a member's proposals and model to its peers, and holds their requests until the data exists.

A proposal in int4 depends on the requester's sample. That does not exist yet when the request is sent, and may exceed the
size of one message. So the server requests it in turn, as soon as it is asked.
"""

import collections
import contextlib
import dataclasses
import functools
import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from gasloc_jax.swarm._access import LEASE_SECS
from gasloc_jax.swarm._status import ID, is_count
from gasloc_jax.swarm._transfers import (
    HEADER,
    PER_ROUND,
    Kind,
    Message,
    Request,
    chunk_bytes,
    parse_json_object,
)

MAX_QUESTIONS, MAX_QUESTIONS_OF_ONE = 256, 16  # that a member holds or answers at a time
_KEEPALIVE_SECS = 1.0  # well below the requester's STALL_SECS


class Quantizer(NamedTuple):
    """Holds what a server needs to quantize a proposal for each requester.

    Attributes:
      ask, settle: request the sample of a member's id and a round, and end that request.
      quantize: (the offered arrays, a sample) -> the pieces of the answer.
      size: the bytes of an answer.
    """

    ask: Callable[[str, int], Request]
    settle: Callable[[Request], Any]
    quantize: Callable[[Sequence[np.ndarray], np.ndarray], Iterator[np.ndarray]]
    size: int


@dataclasses.dataclass(eq=False)
class _PendingQuery:
    query: Any
    asker: str
    kind: str
    round: int
    sample: Request | None = None


class MessageServer:
    """Stores messages by kind and round, and answers each request in its own thread.

    Attributes:
      bytes_sent: in answers so far.
      quantizer: None if proposals are sent as they are offered.
    """

    def __init__(self, terms: str):
        self.bytes_sent, self._terms = 0, terms
        self.quantizer: Quantizer | None = None
        self._changed = threading.Condition()
        self._parcels: dict[tuple[str, int], Message] = {}
        self._held: list[_PendingQuery] = []
        self._open: collections.Counter[str] = collections.Counter()  # by asker: held or being answered
        self._served: set[tuple[str, str, int]] = set()
        self._next_round = 0  # no proposal of an earlier round is still to come

    def on_question(self, query: Any) -> None:
        """Queues a peer's request, unless it is malformed, is for other settings, or too many are open."""
        request = parse_json_object(b"" if query.payload is None else query.payload.to_bytes())
        asker, kind, round = (request.get(name) for name in ("asker", "kind", "round"))
        if not (isinstance(asker, str) and ID.fullmatch(asker) and isinstance(kind, str) and is_count(round)):
            query.drop()
            return
        with self._changed:
            # Any member may ask what this one's settings are.
            has_other_terms = kind != "about" and request.get("terms") != self._terms
            is_busy = self._open[asker] >= MAX_QUESTIONS_OF_ONE or self._open.total() >= MAX_QUESTIONS
            if has_other_terms or is_busy:
                query.drop()
                return
            self._open[asker] += 1
            self._held.append(_PendingQuery(query, asker, kind, request["round"] if kind in PER_ROUND else 0))
            self._serve_pending()

    def offer(
        self, round: int, message: Message | None, keep_rounds: int, sample: Message | None = None
    ) -> None:
        """Offers the proposal and sample of a round, if any, and forgets those that are older than so many rounds."""
        with self._changed:
            self._next_round = round + 1
            is_kept = lambda kind, number: kind not in PER_ROUND or round - keep_rounds <= number < round  # noqa: E731
            self._parcels = {key: x for key, x in self._parcels.items() if is_kept(*key)}
            self._served = {key for key in self._served if is_kept(*key[1:])}
            if message is not None:
                self._parcels["proposal", round] = message
            if sample is not None:
                self._parcels["sample", round] = sample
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
                if pending.kind in PER_ROUND:
                    self._served.add(key)
                self._request_sample(pending)
                threading.Thread(target=self._send, args=(pending, message), daemon=True).start()
            elif self._may_be_answered_later(pending):
                self._request_sample(pending)
                self._held.append(pending)
            else:
                self._finish_query(pending)

    def _may_be_answered_later(self, pending: _PendingQuery) -> bool:
        if pending.kind in PER_ROUND:
            return pending.round >= self._next_round
        return pending.kind in ("state", "params", "final")

    def _request_sample(self, pending: _PendingQuery) -> None:
        if self.quantizer is not None and pending.kind == "proposal" and pending.sample is None:
            pending.sample = self.quantizer.ask(pending.asker, pending.round)

    def _await_sample(self, pending: _PendingQuery, request: Request) -> Message | None:
        """Returns the requester's sample, or None if it is invalid, stalls, or has not begun when the proposal expires."""
        until = time.monotonic() + request.rounds_secs(2)
        while not request.done.wait(_KEEPALIVE_SECS):
            if request.begun_at is not None:  # the sample is arriving, so wait as long as it makes progress
                until = request.last_at + LEASE_SECS
            elif (pending.asker, pending.kind, pending.round) not in self._served:  # the proposal has expired
                break
            if time.monotonic() > until:
                break
            # Without an empty reply, a slow sample would look like a stalled answer.
            pending.query.reply(pending.query.key_expr, b"")
        return request.message()

    def _pieces(self, pending: _PendingQuery, message: Message) -> Iterator[np.ndarray]:
        """Yields the arrays of an answer. Without a sample that it needs there are none, and the requester gives it up."""
        if self.quantizer is None or pending.sample is None:
            yield from message.arrays
        elif (sample := self._await_sample(pending, pending.sample)) is not None:
            yield from self.quantizer.quantize(message.arrays, sample.arrays[0])

    def _send(self, pending: _PendingQuery, message: Message) -> None:
        """Sends a header and then the arrays, in chunks whose size follows the link's speed."""
        query, header = pending.query, {name: getattr(message, name) for name in HEADER}
        if self.quantizer is not None and pending.sample is not None:
            header["size"] = self.quantizer.size
        try:
            # zenoh raises an exception of its own once the session is closed.
            with contextlib.suppress(Exception):
                header |= {"terms": self._terms, "drift": message.drift}
                query.reply(query.key_expr, json.dumps(header))
                began, sent = time.monotonic(), 0
                for array in self._pieces(pending, message):
                    if not sent:  # The wait for a sample says nothing about the link.
                        began = time.monotonic()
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
        if self.quantizer is not None and pending.sample is not None:
            _run_in_background(functools.partial(self.quantizer.settle, pending.sample))
        self._open -= collections.Counter([pending.asker])
        self._changed.notify_all()


def _run_in_background(send: Callable[[], Any]) -> None:
    """Runs `send` in a daemon thread, since even closing a query queues behind the data on a slow link."""
    threading.Thread(target=send, daemon=True).start()
