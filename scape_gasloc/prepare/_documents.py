"""Finds the texts and chats in the blocks of a source: parses, repairs and filters them, and notes what it did."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterator
from typing import Any

from scape_gasloc.data.corpus import decode_source
from scape_gasloc.data.tokenizer import replace_surrogates
from scape_gasloc.text._chats import COLUMNS, DEFAULT_COLUMN, Chat, Record, chat_of, is_chat
from scape_gasloc.text._columns import text_column
from scape_gasloc.text._json_cursor import JSON
from scape_gasloc.text._sources import Block
from scape_gasloc.text._stored import TooLong

EXAMPLES = 5
"""The number of places that are named for each reason. All are counted."""
TOO_LONG, EMPTY, NO_JSON, DAMAGED, BINARY = "too long", "empty", "not JSON", "damaged file", "binary file"
IRREGULAR = "broken row"
BROKEN_CHAT, UNFIT, NO_ANSWER = "broken chat", "refused by the chat template", "chat without an answer"
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_CONTROLS = re.compile(rb"[\x01-\x08\x0e-\x1a\x1c-\x1f]")
_PADDING = re.compile("\0+(?=\n|\\Z)")  # Fields of a fixed width end with zeros.
REPAIRED = "repaired"
"""These documents are kept. Broken UTF-8, lone surrogates and NUL in them become U+FFFD."""
UNKNOWN = "with unknown characters"
"""These are kept too, without the characters for which the tokenizer has no token."""


@dataclasses.dataclass
class Notes:
    """The number of documents that were left out or repaired, by reason, and the places of the first ones."""

    counts: dict[str, int] = dataclasses.field(default_factory=dict)
    places: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    def add(self, reason: str, place: str) -> None:
        self.merge(Notes({reason: 1}, {reason: [place]}))

    def merge(self, later: Notes) -> None:
        for reason, places in later.places.items():
            self.counts[reason] = self.counts.get(reason, 0) + later.counts[reason]
            examples = self.places.setdefault(reason, [])
            examples += places[: EXAMPLES - len(examples)]

    def as_json(self) -> dict[str, dict[str, Any]]:
        return {key: {"count": self.counts[key], "first": self.places[key]} for key in sorted(self.counts)}


def documents(
    block: Block, column: str, separator: str, limit_bytes: int, notes: Notes
) -> Iterator[str | Chat]:
    """Yields the texts and chats of a block. Those that are empty or longer than `limit_bytes` are left out and noted.

    Raises ValueError if a record has no `column`.
    """
    return (text for _, text in with_places(block, column, separator, limit_bytes, notes))


def with_places(
    block: Block, column: str, separator: str, limit_bytes: int, notes: Notes
) -> Iterator[tuple[str, str | Chat]]:
    """Yields the place of each of the `documents`, and the document."""
    for place, text, broken in _raw(block, column, separator, limit_bytes, notes):
        if isinstance(text, Chat):
            if broken:
                notes.add(REPAIRED, place)
            yield place, text
            continue
        if "\0" in text:
            text = _PADDING.sub("", text)
            if "\0" in text:
                text, broken = text.replace("\0", "\ufffd"), True
        if not text or text.isspace():
            notes.add(EMPTY, place)
        elif len(text) * 4 > limit_bytes and len(text.encode()) > limit_bytes:
            notes.add(TOO_LONG, place)
        else:
            if broken:
                notes.add(REPAIRED, place)
            yield place, text


def _decoded(data: bytes) -> tuple[str, bool]:
    """Returns the text of UTF-8, and whether it was broken."""
    try:
        return data.decode("utf-8-sig"), False
    except UnicodeDecodeError:
        return data.decode("utf-8", "replace"), True


def _is_binary(data: bytes) -> bool:
    """Returns whether data has more zeros than a text after a crash, or one with fields of a fixed width."""
    return b"\0" in data and (
        4 * data.count(b"\0") > len(data) or 100 * len(_CONTROLS.findall(data)) > len(data)
    )


def _raw(
    block: Block, column: str, separator: str, limit: int, notes: Notes
) -> Iterator[tuple[str, str | Chat, bool]]:
    """Yields the place and the text of each document, and whether the text was broken. Surrogates are replaced."""
    if block.kind in ("damaged", "too long"):
        notes.add(DAMAGED if block.kind == "damaged" else TOO_LONG, f"{block.name}:{block.first}")
    elif block.kind in ("files", "library"):
        for name, data in block.data:
            if data is None:
                notes.add(DAMAGED, name)
            elif _is_binary(data):
                notes.add(BINARY, name)
            elif len(data) > limit:
                notes.add(TOO_LONG, name)
            else:
                yield name, *(decode_source(data) if block.kind == "library" else _decoded(data))
    elif block.kind == "cells":
        for line, data in block.data:
            if data is None:
                notes.add(IRREGULAR, f"{block.name}:{line}")
            elif isinstance(data, TooLong):
                notes.add(TOO_LONG, f"{block.name}:{line}")
            else:
                yield f"{block.name}:{line}", *_decoded(data)
    elif block.kind in ("rows", "records"):
        texts = block.data if block.kind == "rows" else _split(block.data, separator.encode())
        for number, data in enumerate(texts, block.first):
            place = f"{block.name}:{number}"
            if not isinstance(data, Record | TooLong):
                yield place, *_decoded(data or b"")
            elif isinstance(data, TooLong) or len(data) > limit:
                notes.add(TOO_LONG, place)
            else:
                yield from _parsed(data, DEFAULT_COLUMN, place, notes)
    else:
        records = block.data if isinstance(block.data, list) else _split(block.data, b"\n")
        for number, data in enumerate(records, block.first):
            place = f"{block.name}:{number}"
            if isinstance(data, TooLong) or len(data) > limit:
                notes.add(TOO_LONG, place)
            elif data.strip():
                yield from _parsed(data, column, place, notes)


def _split(data: bytes, separator: bytes) -> list[bytes]:
    parts = data.split(separator)
    return parts if parts[-1] else parts[:-1]


def _parsed(data: bytes, column: str, place: str, notes: Notes) -> Iterator[tuple[str, str | Chat, bool]]:
    """Yields the document in a record of JSON, if it is valid."""
    line, broken = _decoded(data)
    try:
        record = value = JSON.decode(
            line.rstrip(" \t,")
        )  # A line that was copied from an array ends with a comma.
        if _SURROGATE.search(line):
            written = json.dumps(record, ensure_ascii=False)
            if (repaired := replace_surrogates(written)) is not written:
                record = json.loads(repaired)
    except (ValueError, RecursionError):
        notes.add(NO_JSON, place)
        return
    name = None
    if isinstance(record, dict):
        name = text_column(record, column)
        if name is None and column == DEFAULT_COLUMN:  # The chat may be empty or broken.
            name = next((x for x in COLUMNS if isinstance(record.get(x, ""), list | None)), None)
    if name is not None:
        value, broken = record[name], broken or record[name] != value[name]
    elif isinstance(record, str) or is_chat(record):
        value, broken, record = record, broken or record != value, {}
    else:
        content = f"columns {', '.join(record)}" if isinstance(record, dict) else f"a {type(record).__name__}"
        raise ValueError(
            f"each record must be a JSON object with the text in {column!r}, got {content[:200]} at {place}. "
            "Use --column NAME, or repair the file."
        )
    if value is None or value == [] or isinstance(value, str):
        yield place, value or "", broken
    elif not is_chat(value) and not (name in COLUMNS and isinstance(value, list)):
        raise ValueError(
            f"{column!r} must hold text, got {type(value).__name__} at {place}. Use --column NAME."
        )
    elif (chat := chat_of(value, record)) is None:
        notes.add(BROKEN_CHAT, place)
    else:
        yield place, chat, broken
