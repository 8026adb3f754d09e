"""Carries commands to the processes of a Cluster, and their answers back, as lines of JSON.

A worker reads `commands` from its standard input and calls `answer` for each.
"""

import collections
import json
import sys
from collections.abc import Iterator
from typing import Any

_MARK, _MORE = "@answer ", "@answer-more "
_PART_CHARACTERS = 1 << 19  # the launcher cuts longer lines


def commands() -> Iterator[dict[str, Any]]:
    """Yields the commands to this worker until there are no more."""
    for line in sys.stdin:
        yield json.loads(line)


def answer(**values: Any) -> None:
    """Sends this worker's answer to a command: plain JSON values of any length."""
    text = json.dumps(values).replace("@", "\\u0040")  # keeps a value from looking like a mark
    while len(text) > _PART_CHARACTERS:
        print(f"{_MORE}{text[:_PART_CHARACTERS]}")
        text = text[_PART_CHARACTERS:]
    print(f"{_MARK}{text}", flush=True)


class Answers:
    """Finds the answers among the lines that workers print."""

    def __init__(self) -> None:
        self._parts: collections.defaultdict[int, str] = collections.defaultdict(str)

    def take(self, worker: int, line: str) -> tuple[str | None, dict[str, Any] | None]:
        """Splits a worker's line into the ordinary output before a mark and the JSON answer after it. Each may be None.

        A long answer comes in several lines, and is returned with the last.
        """
        for mark in (_MORE, _MARK):
            text, found, part = line.partition(mark)
            if not found:
                continue
            if mark == _MORE:
                self._parts[worker] += part
                return text or None, None
            try:
                return text or None, json.loads(self._parts.pop(worker, "") + part)
            except json.JSONDecodeError:  # the worker itself printed the mark
                break
        return line, None
