"""Serializes the metadata that a swarm member sends on request, namely its shared settings and user data."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from gasloc_jax.swarm._status import is_text
from gasloc_jax.swarm._transfers import Message


class Metadata(NamedTuple):
    """Holds the settings on which all members must agree (`terms`), and the user's JSON data."""

    terms: Mapping[str, str]
    user: Any = None

    @property
    def digest(self) -> str:
        """Returns a hash of the shared settings, which stands for them in statuses and queries."""
        return hashlib.sha256(json.dumps(self.terms, sort_keys=True).encode()).hexdigest()[:16]

    def message(self) -> Message:
        return Message([np.frombuffer(json.dumps(self._asdict()).encode(), np.uint8)])

    @classmethod
    def read(cls, parcel: Message | None) -> Metadata | None:
        """Parses a peer's metadata, or returns None if the reply is missing or malformed."""
        try:
            fields = {} if parcel is None else json.loads(parcel.arrays[0].tobytes())
            terms = dict(fields["terms"])
        except ValueError, KeyError, TypeError, RecursionError:
            return None
        return cls(terms, fields.get("user")) if all(map(is_text, [*terms, *terms.values()])) else None

    def differences(self, other: Metadata | None) -> str:
        """Names the terms that differ, with both values."""
        if other is None:
            return "its terms differ, and it did not tell them"
        here, there = self.terms, other.terms
        return "; ".join(
            f"{name} is {here.get(name, 'not set')} here and {there.get(name, 'not set')} there"
            for name in {**here, **there}
            if here.get(name) != there.get(name)
        )
