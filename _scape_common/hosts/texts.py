"""Exchanges short strings through the key-value store of JAX's coordination service.

This works before the devices start, and from threads. All ranks must use each topic equally often; topics may overlap.
"""

import collections
import itertools
import json
from collections.abc import Iterator
from typing import Any

from _scape_common._compat import coordination

_TIMEOUT_MS = 2 * 3600 * 1000  # the trainer's watchdog comes first, and says why
_uses: dict[str, Iterator[int]] = collections.defaultdict(itertools.count)


class Gathering:
    """Gathers a string from every process on rank 0. Creating it sends this process's string, and waits for nobody."""

    def __init__(self, topic: str, text: str):
        self._text, self._key = text, _next_topic_key(f"to-first/{topic}")
        service: tuple[Any, int, int] = coordination() or (None, 0, 1)
        self._client, self._index, self._count = service
        if self._index:
            self._client.key_value_set(f"{self._key}/{self._index}", text)

    def is_complete(self) -> bool:
        """Returns whether this is rank 0, and has all strings."""
        if self._index or self._count == 1:
            return not self._index
        return len(self._client.key_value_dir_get(self._key)) == self._count - 1

    def texts(self) -> list[str]:
        """Waits for all strings on rank 0. The other ranks get [] at once."""
        if self._index:
            return []
        keys = [f"{self._key}/{i}" for i in range(1, self._count)]
        others = [self._client.blocking_key_value_get(key, _TIMEOUT_MS) for key in keys]
        if others:
            self._client.key_value_delete(self._key)
        return [self._text, *others]


def gather_text(topic: str, text: str) -> list[str]:
    """Gathers a string from every process on rank 0. The other ranks get [] at once."""
    return Gathering(topic, text).texts()


def broadcast_text(topic: str, text: str) -> str:
    """Broadcasts rank 0's string to all processes."""
    if (service := coordination()) is None:
        return text
    client, rank, _ = service
    key = _next_topic_key(f"to-all/{topic}")
    if rank > 0:
        return client.blocking_key_value_get(key, _TIMEOUT_MS)
    client.key_value_set(key, text)
    return text


def of_all(topic: str, text: str) -> list[str]:
    """All-gathers a string from every process."""
    return json.loads(broadcast_text(topic, json.dumps(gather_text(topic, text))))


def _next_topic_key(topic: str) -> str:
    return f"scape-gasloc/{topic}/{next(_uses[topic])}"
