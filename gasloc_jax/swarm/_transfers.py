"""Requests proposals and models from peers, which reply with a header and a known number of bytes.

A request may precede its reply's data, and is then held. So bytes flow as soon as they exist, but nobody receives what it
has not requested.
"""

import dataclasses
import json
import threading
import time
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np

from gasloc_jax.swarm._access import LARGEST_MESSAGE_BYTES, LEASE_SECS
from gasloc_jax.swarm._network import Network
from gasloc_jax.swarm._outliers import Drift
from gasloc_jax.swarm._status import Status, is_count, parse_drift

Kind = Literal["proposal", "sample", "state", "params", "final", "about"]
PER_ROUND = ("proposal", "sample")
CHUNK_BYTES = 60_000  # fits a batch of zenoh, and shows progress on a slow link
STALL_SECS = 3.0  # without a chunk, a transfer counts as stuck
_COMPILE_SECS = 300.0  # for a round of a member that has not timed one yet
_MAX_ABOUT_BYTES = 1 << 20
_ALIGNMENT = 64
_BUFFERED_BYTES = 1 << 24  # so many may have left for buffers, and not over the link
_CHUNK_SECS = 0.01
HEADER = ("round", "steps", "tokens", "size")


@dataclasses.dataclass(frozen=True)
class MessageSpec:
    """Holds the shapes and dtypes of the arrays in a message."""

    arrays: tuple[tuple[tuple[int, ...], np.dtype], ...]
    bfloat16: bool = False  # whether uint16 holds its bits

    @classmethod
    def of(cls, leaves: Sequence[Any], bfloat16: bool = False) -> MessageSpec:
        return cls(tuple((tuple(x.shape), np.dtype(x.dtype)) for x in leaves), bfloat16)

    @property
    def size(self) -> int:
        return sum(int(np.prod(shape, dtype=np.int64)) * dtype.itemsize for shape, dtype in self.arrays)

    def read(self, data: np.ndarray) -> list[np.ndarray]:
        """Parses a message's bytes into arrays.

        Raises:
          ValueError: a number is not finite, or so large that its square is not.
        """
        arrays: list[np.ndarray] = []
        start = 0
        for shape, dtype in self.arrays:
            end = start + int(np.prod(shape, dtype=np.int64)) * dtype.itemsize
            array = np.require(data[start:end].view(dtype), requirements="A")
            if not self._is_finite(array):
                raise ValueError(
                    f"array {len(arrays)} has values that are not finite, or whose squares are not"
                )
            arrays.append(array.reshape(shape))
            start = end
        return arrays

    def _is_finite(self, flat: np.ndarray) -> bool:
        """Returns whether all entries and their squares are finite in float32."""
        if self.bfloat16 and flat.dtype == np.uint16:
            flat = (flat.astype(np.uint32) << 16).view(np.float32)
        if flat.dtype.kind in "iub" or not flat.size:
            return True
        return bool(-(2.0**63) < float(flat.min()) and float(flat.max()) < 2.0**63)


@dataclasses.dataclass(frozen=True)
class Message:
    """Holds the arrays that a member sends, with their round, local steps, tokens and round statistics."""

    arrays: Sequence[np.ndarray]
    round: int = 0
    steps: int = 0
    tokens: int = 0
    drift: Drift | None = None

    @property
    def size(self) -> int:
        return sum(x.nbytes for x in self.arrays)


class Request:
    """Sends a request to a member, and collects its reply as it arrives.

    Args:
      asker, terms: id of who asks, and a digest of its terms, which the answer must repeat.
      form: of the answer; None for "about", whose size is only bounded.

    Attributes:
      done: set when the answer is complete, or will not be.
      begun_at, last_at: `time.monotonic` of the header, and of the latest bytes.
      problem: why the answer is refused; empty if it is not, or if there was none.
    """

    def __init__(
        self,
        network: Network,
        peer: Status,
        kind: Kind,
        round: int,
        form: MessageSpec | None,
        asker: str,
        terms: str,
    ):
        self.peer, self.kind, self.round, self._form, self._terms = peer, kind, round, form, terms
        self.done, self.problem, self.received = threading.Event(), "", 0
        self.begun_at: float | None = None
        self.last_at = time.monotonic()
        self._header: dict[str, Any] = {}
        self._data: np.ndarray | None = None
        question = {"kind": kind, "round": round, "asker": asker, "terms": terms}
        self._cancel = network.ask(
            peer.id, question, self._on_reply, self.done.set, is_urgent=kind == "sample"
        )

    @property
    def is_complete(self) -> bool:
        return self._data is not None and self.received == self._data.size and not self.problem

    def message(self) -> Message | None:
        """Returns the reply, or None if it is incomplete or invalid."""
        if not self.is_complete:
            return None
        assert self._data is not None
        try:
            arrays = [self._data] if self._form is None else self._form.read(self._data)
        except ValueError as error:
            self.problem = str(error)
            return None
        round, steps, tokens = (self._header[name] for name in HEADER[:3])
        return Message(arrays, round, steps, tokens, parse_drift(self._header.get("drift")))

    def wait(self, begin_secs: float, stall_secs: float = STALL_SECS) -> None:
        """Waits up to `begin_secs` for the reply to start, and then for as long as it makes progress."""
        until = time.monotonic() + begin_secs
        while True:
            deadline = until if self.begun_at is None else self.last_at + stall_secs
            left = deadline - time.monotonic()
            if left <= 0 or self.done.wait(min(left, 0.5)):
                return

    def rounds_secs(self, rounds: int) -> float:
        """Returns a timeout that covers this many of the peer's rounds."""
        return LEASE_SECS + rounds * (self.peer.full_secs or _COMPILE_SECS)

    def after_rounds(self, rounds: int) -> Message | None:
        """Waits for the answer of a member that may have to end so many rounds first."""
        self.wait(self.rounds_secs(rounds), stall_secs=LEASE_SECS)
        self.cancel()
        return self.message()

    def cancel(self) -> None:
        """Cancels the request. It must not be called from a callback, for which zenoh would wait."""
        self._cancel()
        self.done.set()

    def _on_reply(self, reply: Any) -> None:
        """Takes the header or the next chunk of an answer, and ends the request once it is complete or invalid."""
        if self.done.is_set():
            return
        self.last_at = time.monotonic()
        try:
            if reply.ok is None:  # the member has no such thing
                self.done.set()
            elif self._data is None:
                self._parse_message_header(reply.ok.payload.to_bytes())
            elif self.received + len(reply.ok.payload) > self._data.size:
                raise ValueError(f"it is longer than the {self._data.size:,} bytes that it must have")
            else:
                chunk = np.frombuffer(reply.ok.payload.to_bytes(), np.uint8)
                self._data[self.received : self.received + chunk.size] = chunk
                self.received += chunk.size
        except ValueError as error:
            self.problem = str(error)
        if self.problem or self.is_complete:
            self.done.set()

    def _parse_message_header(self, text: bytes) -> None:
        """Stores a reply's header and allocates the buffer for its data.

        Raises ValueError if it does not fit the request.
        """
        header = parse_json_object(text)
        if not all(is_count(header.get(name)) for name in HEADER) or header["round"] >= 2**31:
            raise ValueError("its header is malformed")
        if self._form is not None and header.get("terms") != self._terms:
            raise ValueError("it is of another model or payload")
        size = min(header["size"], _MAX_ABOUT_BYTES) if self._form is None else self._form.size
        if header["size"] != size:
            raise ValueError(f"its length is {header['size']:,} bytes in place of {size:,}")
        if self.kind in PER_ROUND and header["round"] != self.round:
            raise ValueError(f"it is of round {header['round']} in place of {self.round}")
        self._header, self._data, self.begun_at = header, _aligned_buffer(size), time.monotonic()


def chunk_bytes(sent: int, secs: float) -> int:
    """Returns the size of a reply's next chunk, which grows on a fast link to amortize each chunk's overhead."""
    in_time = int((sent - _BUFFERED_BYTES) * _CHUNK_SECS / max(secs, _CHUNK_SECS))
    return min(max(in_time, CHUNK_BYTES), LARGEST_MESSAGE_BYTES // 2)


def _aligned_buffer(size: int) -> np.ndarray:
    """Allocates `size` aligned bytes, which XLA on a CPU can read without a copy."""
    room = np.empty(size + _ALIGNMENT, np.uint8)
    start = -room.ctypes.data % _ALIGNMENT
    return room[start : start + size]


def parse_json_object(text: bytes) -> dict[str, Any]:
    """Parses a short JSON object, or returns {} if the text is too long or malformed."""
    try:
        found = json.loads(text) if len(text) <= 1024 else None
    except ValueError, RecursionError:
        found = None
    return found if isinstance(found, dict) else {}
