"""Exchanges short strings between processes through the key-value store of JAX's coordination service.

This works before the devices start, and from threads. All ranks must use each topic equally often; topics may overlap.
"""

import collections
import itertools
import json
from collections.abc import Iterator

from scape_gasloc._compat import coordination
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS

_TIMEOUT_MS = int(1000 * AFTER_ALL_SECS)
_uses: dict[str, Iterator[int]] = collections.defaultdict(itertools.count)


def gather_text(topic: str, text: str) -> list[str]:
    """Gathers a string from every process on rank 0. The other ranks get [] at once."""
    if (service := coordination()) is None:
        return [text]
    (client, index, count), key = service, _next_topic_key(f"to-first/{topic}")
    if index:
        client.key_value_set(f"{key}/{index}", text)
        return []
    others = [client.blocking_key_value_get(f"{key}/{i}", _TIMEOUT_MS) for i in range(1, count)]
    client.key_value_delete(key)
    return [text, *others]


def broadcast_text(topic: str, text: str) -> str:
    """Broadcasts rank 0's string to all processes."""
    if (service := coordination()) is None:
        return text
    (client, index, _), key = service, _next_topic_key(f"to-all/{topic}")
    if index:
        return client.blocking_key_value_get(key, _TIMEOUT_MS)
    client.key_value_set(key, text)
    return text


def of_all(topic: str, text: str) -> list[str]:
    """All-gathers a string from every process."""
    return json.loads(broadcast_text(topic, json.dumps(gather_text(topic, text))))


def _next_topic_key(topic: str) -> str:
    return f"scape-gasloc/{topic}/{next(_uses[topic])}"
