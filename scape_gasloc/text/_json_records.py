"""Finds the records in JSON that does not have one on each line: in an array, over several lines, or inside an object.

Only one record is in memory at a time, so a file may be larger than the memory. The records stay JSON: the processes that
encode documents parse them, as they parse JSON lines.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text._chats import is_chat
from scape_gasloc.text._columns import text_column
from scape_gasloc.text._stored import Refused

_CHUNK_CHARACTERS = 2**20
_MAX_RECORD_CHARACTERS = 2**30
_BLANKS = " \t\n"
# An error this close to the end of the text may come from a word or a number that was cut there.
_CUT_CHARACTERS = 16
JSON = json.JSONDecoder(strict=False)
"""It accepts line ends and tabs in strings, because people who write JSON by hand do not escape them."""


def has_records(head: str, column: str) -> bool:
    """Returns whether text that starts with `head` is JSON whose first record has the column."""
    try:
        record = JSON.decode(next(_records(_Cursor(None, "", head), column, len(head), top=True), "0"))
    except (EOFError, ValueError, RecursionError):
        return False
    return isinstance(record, dict) and text_column(record, column) is not None


def is_lines(head: str, column: str, named_so: bool) -> bool:
    """Returns whether JSON has one record on each line.

    Args:
      head: the beginning of the file.
      column: the column of text.
      named_so: whether the file is called .jsonl, which decides if `head` does not.
    """
    lines = [line for line in head.split("\n") if line and not line.isspace()]
    start = lines[0].lstrip()[0] if lines else ""
    if start == "[":
        return len(lines) > 1 and all(isinstance(_parsed(line), list) for line in lines[:2])
    first = _parsed(lines[0]) if lines else None
    if start != "{" or (first is None and len(lines) == 1):
        return named_so or isinstance(first, str)
    if isinstance(first, dict):
        # A single line is a record or contains all of them.
        value = first.get(text_column(first, column) or "")
        return len(lines) > 1 or isinstance(value, str) or is_chat(value)
    # The first line is broken, or is only a part of an object.
    if _starts_with_a_value(head):
        return False
    return named_so or any(isinstance(_parsed(line), dict) for line in lines[1:9])


def records(file: TextIO, name: str, column: str, limit: int) -> Iterator[bytes]:
    """Yields the JSON of each record.

    Args:
      file: the text of the file.
      name: what errors call the file.
      column: the column of text. Only objects that have it are records.
      limit: how many characters a record may have. A larger object can only hold records.
    """
    cursor, count = _Cursor(file, name), 0
    for record in _records(cursor, column, limit, top=True):
        count += 1
        yield record.encode("utf-8", "surrogateescape")
    if not count and cursor.others:
        raise Refused(
            f"JSON must have objects with the text in {column!r}, got {', '.join(cursor.others)[:200]} in {name}. "
            "Use --column NAME."
        )


def _parsed(line: str) -> Any:
    """Returns the value of a line, which may end with a comma, or None if it is not JSON."""
    try:
        return JSON.decode(line.rstrip(" \t,"))
    except (ValueError, RecursionError):
        return None


def _starts_with_a_value(head: str) -> bool:
    try:
        JSON.raw_decode(head.lstrip())
        return True
    except (ValueError, RecursionError):
        return False


class _Cursor:
    """Reads JSON value by value, without holding the whole file in memory."""

    def __init__(self, file: TextIO | None, name: str, text: str = ""):
        self._file, self._name, self._text, self._at = file, name, text, 0
        self.others: dict[str, None] = {}
        """The keys of objects that do not have the column, for an error."""
        self._decode = JSON.raw_decode
        self._passed_lines = 0

    def _more(self, characters: int = _CHUNK_CHARACTERS) -> bool:
        if not (data := self._file.read(characters) if self._file is not None else ""):
            return False
        self._passed_lines += self._text.count("\n", 0, self._at)
        self._text, self._at = self._text[self._at :] + data, 0
        return True

    def peek(self) -> str:
        """Returns the next character that is not blank, or "" at the end."""
        while True:
            while self._at < len(self._text):
                if self._text[self._at] not in _BLANKS:
                    return self._text[self._at]
                self._at += 1
            if not self._more():
                return ""

    def take(self, expected: str) -> None:
        """Passes the next character, which must be the `expected` one."""
        character = self.peek()
        if not character:
            raise EOFError
        if character != expected:
            raise self.error(f"{expected!r} is missing before {character!r}")
        self._at += 1

    def value(self, limit: int = _MAX_RECORD_CHARACTERS) -> tuple[str, Any]:
        """Passes the next value and returns it, as written and parsed; raises EOFError if the file or `limit` ends in it."""
        self.peek()
        while True:
            try:
                value, end = self._decode(self._text, self._at)
                # A number at the end of the text may have more digits.
                if end < len(self._text) or not self._more():
                    break
                continue
            except RecursionError as error:
                raise self.error("values inside each other too deeply") from error
            except json.JSONDecodeError as error:
                # Either the value goes on after the text that was read so far, or it is wrong.
                size, open_string = len(self._text), error.msg.startswith("Unterminated string")
                if open_string or error.pos > size - _CUT_CHARACTERS:
                    if size - self._at > limit:
                        raise EOFError from error
                    if self._more(max(size - self._at, _CHUNK_CHARACTERS)):
                        continue
                    if open_string or error.pos >= len(self._text.rstrip()):
                        raise EOFError from error
                raise self.error(error.msg, error.pos) from error
        start, self._at = self._at, end
        return self._text[start:end], value

    def back(self, written: str) -> None:
        """Returns to the start of the value that was just passed."""
        self._at -= len(written)

    def error(self, problem: str, at: int | None = None) -> Refused:
        line = self._passed_lines + self._text.count("\n", 0, self._at if at is None else at) + 1
        return Refused(
            f"{self._name} must be valid JSON, which it is not in line {line}: {problem}. Repair it there."
        )


def _records(cursor: _Cursor, column: str, limit: int, top: bool = False) -> Iterator[str]:
    """Yields the records in the next value, or in all that follow if this is the `top` level."""
    while start := cursor.peek():
        if start == "[":
            yield from _elements(cursor, column, top)
        elif start == "{":
            try:
                written, value = cursor.value(limit)
            except EOFError:  # The object is too large for a record, or the file was cut short.
                yield from _members(cursor, column, limit)
            else:
                if text_column(value, column) is None:
                    cursor.back(written)
                    yield from _members(cursor, column, limit)
                else:
                    yield from _rows(written, value, column)
        else:
            written, _ = cursor.value()
            if top:
                yield written
        if not top:
            return
        if cursor.peek() == ",":
            cursor.take(",")


def _elements(cursor: _Cursor, column: str, top: bool) -> Iterator[str]:
    """Yields the elements of an array. Those of an array inside an object are records only if they have the column."""
    cursor.take("[")
    are_records, skipped = top, ""
    while cursor.peek() != "]":  # This allows a comma after the last element.
        written, value = cursor.value()
        if not are_records and isinstance(value, dict):
            are_records = text_column(value, column) is not None
            if not are_records:
                cursor.others |= dict.fromkeys(value)
                skipped = skipped or written
            elif skipped:  # It is a record without the column, which is an error that the parser reports.
                yield skipped
        if are_records:
            yield written
        if cursor.peek() != "]":
            cursor.take(",")
    cursor.take("]")


def _members(cursor: _Cursor, column: str, limit: int) -> Iterator[str]:
    """Yields the records inside the values of an object."""
    cursor.take("{")
    keys, inner = {}, False
    while cursor.peek() != "}":
        keys[cursor.value()[1]] = None
        cursor.take(":")
        inner |= cursor.peek() in ("[", "{")
        yield from _records(cursor, column, limit)
        if cursor.peek() != "}":
            cursor.take(",")
    cursor.take("}")
    if not inner:
        cursor.others |= keys


def _rows(written: str, record: dict[str, Any], column: str) -> Iterator[str]:
    """Yields the record, or one for each text if the column contains many, as in tables that pandas writes."""
    name = text_column(record, column)
    values = record[name] if name is not None else None
    if isinstance(values, dict):
        values = list(values.values())
    if isinstance(values, list) and not is_chat(values):
        yield from (json.dumps({column: value}) for value in values)
    else:
        yield written
