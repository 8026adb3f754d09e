"""Defines the status that a swarm member broadcasts, and its JSON encoding."""

import dataclasses
import json
import math
import re
import time
from typing import Any, Literal, NamedTuple

from gasloc_jax.swarm._outliers import Drift

Phase = Literal["joining", "training", "finished", "leaving"]
_PHASES = ("joining", "training", "finished", "leaving")
NAME = re.compile(r"[\w.-]{1,40}")
ID = re.compile(r"[0-9a-f]{16}")
PENDING = "pending"  # in place of a digest of frozen weights, until the first round shows which they are
_LARGEST_BYTES = 1 << 16
_TIMESTAMPS = ("began_at", "met_at", "heard_at")


class Objection(NamedTuple):
    """Records that a member's proposal in some round was down-weighted or rejected."""

    id: str
    round: int
    share: float
    reason: str


@dataclasses.dataclass(frozen=True)
class Status:
    """Holds the last known status of a swarm member.

    Attributes:
      id: random, and new at each start.
      name: for people.
      since: when it started, by its own calendar clock; it only settles who gives way.
      terms: a digest of what all members must have in common.
      origin: a digest of the parameters from which its model descends; empty while it wants anybody's model.
      work: rounds of all members that have gone into its model since then.
      addresses: where it listens.
      slot: its place in the graphs and in the data, from 0 on.
      phase: "joining" until it has the swarm's model, then "training", "finished" and "leaving".
      round: the round that it is in.
      full_secs: how long all local steps of a round take it; 0 until that is measured.
      steps, tokens: its own local steps since it started, and their tokens.
      steps_per_sec, tokens_per_sec, loss: of its last round, with the exchange.
      bytes_sent, bytes_received: of proposals and models, since it started.
      peers: names of those whose proposals it mixed last.
      began_at, met_at, heard_at: `time.monotonic` here, when its round began, it last mixed, and this status arrived.
      drift: statistics of its last local steps, with which the others compare theirs.
      trouble: why its own rounds were left out lately; empty if they were not.
      objections: to the latest proposals of others.
      sees: names of the members that it hears from.
      link_secs: how long a proposal takes to arrive there; 0 until that is measured.
      frozen: a digest of its frozen weights; "pending" before its first round, and empty if it has none.
    """

    id: str
    name: str
    since: float
    terms: str = ""
    origin: str = ""
    work: int = 0
    addresses: tuple[str, ...] = ()
    slot: int = 0
    phase: Phase = "joining"
    round: int = 0
    full_secs: float = 0.0
    steps: int = 0
    tokens: int = 0
    steps_per_sec: float = 0.0
    tokens_per_sec: float = 0.0
    loss: float | None = None
    bytes_sent: int = 0
    bytes_received: int = 0
    peers: tuple[str, ...] = ()
    began_at: float | None = None
    met_at: float | None = None
    heard_at: float | None = None
    drift: Drift | None = None
    trouble: str = ""
    objections: tuple[Objection, ...] = ()
    sees: tuple[str, ...] = ()
    link_secs: float = 0.0
    frozen: str = ""

    @property
    def seniority(self) -> tuple[float, str]:
        """Returns the key that breaks ties between members, in favour of the smaller one."""
        return self.since, self.id

    def encode(self) -> bytes:
        """Serializes the status as JSON, with timestamps as ages since the members' clocks differ."""
        fields = vars(self) | {"heard_at": time.monotonic()}
        return json.dumps(_relative_to_now(fields), separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Status:
        """Parses a status. It ignores unknown fields, so that members of another protocol are still seen and refused.

        Raises:
          ValueError: the data is not a valid status.
        """
        fields = json.loads(data) if len(data) <= _LARGEST_BYTES else None
        if not isinstance(fields, dict):
            raise ValueError(f"a status must be a JSON object of at most {_LARGEST_BYTES} bytes")
        for name, fits in _FIELDS.items():
            if name not in fields or not fits(fields[name]):
                raise ValueError(f"its {name} is missing or malformed")
        known: dict[str, Any] = {name: fields[name] for name in _FIELDS}
        known |= {name: tuple(x) for name, x in known.items() if isinstance(x, list)}
        known["drift"] = parse_drift(fields.get("drift"))
        known["objections"] = tuple(Objection(*x[:4]) for x in known["objections"])
        return cls(**_relative_to_now(known))


def frozen_weights_differ(one: Status, other: Status) -> bool:
    """Returns whether two members are known to have different frozen weights."""
    return len({one.frozen, other.frozen} - {"", PENDING}) == 2


def _relative_to_now(fields: dict[str, Any]) -> dict[str, Any]:
    """Converts a status's timestamps to ages, or ages back to timestamps."""
    now = time.monotonic()
    return fields | {name: round(now - fields[name], 4) for name in _TIMESTAMPS if fields[name] is not None}


def is_count(x: Any) -> bool:
    """Returns whether a value from a peer is a non-negative int64."""
    return type(x) is int and 0 <= x < 2**63


def _is_finite_number(x: Any) -> bool:
    return is_count(x) or (type(x) is float and math.isfinite(x))


def is_text(x: Any) -> bool:
    """Returns whether `x` is a string without control characters, which could reach a terminal."""
    return isinstance(x, str) and x.isprintable()


def parse_drift(x: Any) -> Drift | None:
    """Parses a round's statistics from JSON, or returns None if they are malformed."""
    if not isinstance(x, list) or len(x) < len(Drift._fields):
        return None
    drift = Drift(*x[: len(Drift._fields)])
    norms_ok = all(_is_finite_number(n) and n >= 0 for n in (drift.moved, drift.size, drift.shrunk))
    losses_ok = all(n is None or _is_finite_number(n) for n in (drift.loss, drift.rise))
    return drift if norms_ok and losses_ok and is_count(drift.steps) and drift.steps else None


def _is_objection(x: Any) -> bool:
    kinds = (is_text, is_count, _is_finite_number, is_text)
    return isinstance(x, list) and len(x) >= 4 and all(fits(y) for fits, y in zip(kinds, x, strict=False))


_FIELDS = {
    "objections": lambda x: isinstance(x, list) and all(map(_is_objection, x)),
    "id": lambda x: is_text(x) and ID.fullmatch(x),
    "name": lambda x: is_text(x) and NAME.fullmatch(x),
    **dict.fromkeys(("terms", "origin", "trouble", "frozen"), is_text),
    "phase": lambda x: x in _PHASES,
    **dict.fromkeys(("addresses", "peers", "sees"), lambda x: isinstance(x, list) and all(map(is_text, x))),
    **dict.fromkeys(("slot", "round"), lambda x: is_count(x) and x < 2**31),
    **dict.fromkeys(("work", "steps", "tokens", "bytes_sent", "bytes_received"), is_count),
    **dict.fromkeys(
        ("since", "full_secs", "steps_per_sec", "tokens_per_sec", "link_secs"), _is_finite_number
    ),
    **dict.fromkeys(("loss", *_TIMESTAMPS), lambda x: x is None or _is_finite_number(x)),
}
