"""Short texts between the processes, through JAX's coordination service.

They need no device. So they can be sent before JAX starts its devices, and from a thread while the run's exchanges go on.
All processes use a topic equally often; different topics may be in use at once.
"""

import collections
import itertools
import json
from collections.abc import Iterator

from scape_gasloc._compat import coordination
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS

_TIMEOUT_MS = int(1000 * AFTER_ALL_SECS)
_uses: dict[str, Iterator[int]] = collections.defaultdict(itertools.count)


def to_first(topic: str, text: str) -> list[str]:
    """Returns the texts of all processes in the first one, once all have called it. The others get [] at once."""
    if (service := coordination()) is None:
        return [text]
    (client, index, count), key = service, _key(f"to-first/{topic}")
    if index:
        client.key_value_set(f"{key}/{index}", text)
        return []
    others = [client.blocking_key_value_get(f"{key}/{i}", _TIMEOUT_MS) for i in range(1, count)]
    client.key_value_delete(key)
    return [text, *others]


def to_all(topic: str, text: str) -> str:
    """Returns the text of the first process in all; the others wait for it."""
    if (service := coordination()) is None:
        return text
    (client, index, _), key = service, _key(f"to-all/{topic}")
    if index:
        return client.blocking_key_value_get(key, _TIMEOUT_MS)
    client.key_value_set(key, text)
    return text


def of_all(topic: str, text: str) -> list[str]:
    """Returns the texts of all processes in each of them."""
    return json.loads(to_all(topic, json.dumps(to_first(topic, text))))


def _key(topic: str) -> str:
    return f"scape-gasloc/{topic}/{next(_uses[topic])}"
