"""Finds the records in JSON that does not have one on each line: in an array, over several lines, or inside an object.

Only one record is in memory at a time, so a file may be larger than the memory. The records stay JSON: the processes that
encode documents parse them, as they parse JSON lines.
"""

import io
import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text import _splits
from scape_gasloc.text._chats import (
    ADVICE,
    ANSWERS,
    BESIDE,
    COLUMNS,
    DEFAULT_COLUMN,
    bare_name,
    columns_of,
    is_chat,
    is_message,
)
from scape_gasloc.text._columns import find_column, text_column
from scape_gasloc.text._json_cursor import JSON, Cursor
from scape_gasloc.text._stored import Refused, TooLong

_CHUNK_CHARACTERS = 2**20
_SEARCHED_CHUNKS = 256
_GUESS_CHARACTERS = 2**22  # of a value, while the format is guessed
_MAX_KEYS = 100  # that are kept of an object, for errors and to recognize a message
_BY_LINES = "Save it with one record on each line, in pandas by to_json(orient='records', lines=True)."


def has_records(head: str, column: str) -> bool | None:
    """Returns whether text that starts with `head` is JSON whose first record has the column; None if it ends too early."""
    return starts_with_a_record(io.StringIO(head), column)


def starts_with_a_record(file: TextIO, column: str) -> bool | None:
    """The same as `has_records`, for a whole file."""
    try:
        first = next(_Finder(Cursor(file, "", _GUESS_CHARACTERS), column).records(top=True), "0")
        record = None if first is None else JSON.decode(first)
    except EOFError:
        return None
    except (ValueError, RecursionError):
        return False
    return first is None or (isinstance(record, dict) and text_column(record, column) is not None)


def names_column(file: TextIO, column: str) -> bool:
    """Returns whether the column stands in a file as a key. This rules out most other JSON much faster than parsing it."""
    names = "|".join(map(re.escape, (column, *COLUMNS, *ANSWERS)))
    key, tail = re.compile(rf'"\s*(?:{names})\s*"\s*:\s*["\[{{]', re.IGNORECASE), ""
    for _ in range(_SEARCHED_CHUNKS):
        if not (text := file.read(_CHUNK_CHARACTERS)):
            break
        if key.search(tail + text):
            return True
        tail = text[-len(names) - 100 :]
    return False


def is_long_lines(file: TextIO) -> bool:
    """Returns whether JSON with a long first line has a second one that begins like it, and so is no part of it."""
    start = ""
    while piece := file.readline(_CHUNK_CHARACTERS):
        start = start or piece.lstrip()[:1]
        if start and piece.endswith("\n"):
            break
    while piece := file.readline(_CHUNK_CHARACTERS):
        if not piece.isspace():
            return start != "[" or piece.lstrip()[0] == "["
    return False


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
        # The head may end inside the second line.
        return len(lines) > 1 and isinstance(_parsed(lines[0]), list) and lines[1].lstrip()[0] == "["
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
    """Yields the JSON of each record, or `TooLong`.

    Args:
      file: the text of the file.
      name: what errors call the file.
      column: the column of text. Only objects that have it are records.
      limit: how many characters a record may have. A larger object can only hold records.
    """
    finder, count = _Finder(Cursor(file, name, limit), column), 0
    for record in finder.records(top=True):
        count += 1
        if record is None:
            yield TooLong()
        else:
            yield _splits.named(record.encode("utf-8", "surrogateescape"), finder.split)
    if not count and finder.others:
        raise Refused(
            f"JSON must have objects with the text in {column!r}, got {', '.join(finder.others)[:200]} in {name}. "
            + ADVICE.format("NAME")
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


class _Finder:
    """Walks through JSON. Its methods pass the next value and yield the records in it, with None for one too long."""

    def __init__(self, cursor: Cursor, column: str):
        self._cursor, self._column, self._are_many = cursor, column, False
        self.others: dict[str, None] = {}
        """The keys of objects that do not have the column, for an error."""
        self.split: str | None = None
        """The key above the latest record that names a split, as in {"train": [...], "test": [...]}."""

    def records(self, top: bool = False) -> Iterator[str | None]:
        """At the `top` level, this passes all values that follow."""
        cursor = self._cursor
        while start := cursor.peek():
            if start == "[":
                yield from self._elements(top)
            elif start == "{":
                yield from self._object(top)
            else:
                written, _ = self._whole()
                if top:
                    yield written
            if not top:
                return
            if cursor.peek() == ",":
                cursor.take(",")

    def _whole(self) -> tuple[str | None, Any]:
        """Passes a value and returns it, as written and parsed. Of one that is too long, only an object's keys are left."""
        if found := self._cursor.value():
            return found
        if self._cursor.peek() != "{":
            self._cursor.skip()
            return None, None
        keys: dict[str | None, None] = {}
        for key in self._cursor.items():
            if len(keys) < _MAX_KEYS or self._may_be_column(key):
                keys[key] = None
            self._cursor.skip()
        return None, keys

    def _may_be_column(self, key: str | None) -> bool:
        is_answer = self._column == DEFAULT_COLUMN and key in ANSWERS
        return key is not None and (
            find_column((key,), self._column) is not None or self._is_of_chats(key) or is_answer
        )

    def _is_of_chats(self, key: str | None) -> bool:
        return self._column == DEFAULT_COLUMN and key in COLUMNS

    def _elements(self, top: bool, key: str | None = None) -> Iterator[str | None]:
        """Those of an array inside an object, under `key`, are records only if they have the column."""
        are_records, skipped = top, list[str | None]()
        for _ in (items := self._cursor.items()):
            written, value = self._whole()
            if not are_records and self._is_of_chats(key) and is_chat(value):  # a column of chats
                yield f"{{{json.dumps(key)}: {written}}}"
            elif not are_records and isinstance(value, str | list):
                self._note({key or "": None})
            elif not are_records and isinstance(value, dict):
                if self._is_of_chats(key) and is_message(value):  # Only a chat that is too long comes here.
                    self._pass(items)
                    yield None
                    return
                if written:
                    are_records = text_column(value, self._column) is not None
                else:
                    are_records = any(map(self._may_be_column, value))
                if not are_records:
                    self._note(value)
                    skipped = skipped or [written]
                else:  # A record without the column is an error that the parser reports.
                    yield from skipped
            if are_records:
                yield written

    def _pass(self, items: Iterator[str | None]) -> None:
        """Passes the values that are left of an array or object."""
        for _ in items:
            self._cursor.skip()

    def _note(self, keys: dict[str, Any]) -> None:
        if len(self.others) < _MAX_KEYS:
            self.others |= dict.fromkeys(keys)

    def _object(self, top: bool) -> Iterator[str | None]:
        """An object is a record, a table by columns as pandas writes it, or holds records."""
        try:
            found = self._cursor.value()
        except EOFError:  # The file was cut short, perhaps after many records.
            found = None
        if found is None:
            yield from self._members(False)
            return
        written, value = found
        name = text_column(value, self._column)
        if name is not None and name.lower() in ANSWERS and self._column == DEFAULT_COLUMN:
            # Settings have an input and an output too. Records follow each other, or have numbers as their keys.
            self._are_many |= top and bool(self._cursor.peek())
            name = name if self._are_many or "input" not in columns_of(value) else None
        if rows := self._rows(value):
            yield from rows
            return
        if name is not None and (is_chat(value[name]) or not isinstance(value[name], dict | list)):
            yield written
            return
        self._cursor.back(written)
        if name is None:
            yield from self._members(True)
            return
        for key in self._cursor.items():
            if key == name and self._cursor.peek() in ("[", "{"):
                yield from self._texts()
            else:
                self._cursor.skip()

    def _rows(self, table: dict[str, Any]) -> Iterator[str] | None:
        """The records of a table by columns, if more than the column of text counts in them; else None."""
        columns = {
            key: x if isinstance(x, dict) else dict(enumerate(x))
            for key, x in table.items()
            if isinstance(x, dict | list)
        }
        keys = next(iter(columns.values()), {}).keys()
        if not keys or len(columns) < len(table) or any(x.keys() != keys for x in columns.values()):
            return None
        first = {
            name: next((cell for cell in x.values() if cell is not None), None) for name, x in columns.items()
        }
        name = text_column(first, self._column)
        if name is None or (isinstance(first[name], dict | list) and not is_chat(first[name])):
            return None
        return (json.dumps({name: x[key] for name, x in columns.items()}, ensure_ascii=False) for key in keys)

    def _members(self, is_whole: bool) -> Iterator[str | None]:
        """For an object without the column, or one so large that its keys are known only as they come."""
        cursor, keys = self._cursor, dict[str, None]()
        inner = has_column = is_record = yielded = False
        names: list[str] | None = None  # of the columns, in pandas' orient="split"
        has_chats, outer, columns = False, self.split, list[str]()
        for key in cursor.items():
            key, is_nested = key or "", cursor.peek() in ("[", "{")
            is_column = key == self._column if has_column else find_column((key,), self._column) is not None
            self.split = key if _splits.use_of(key.partition("_")[0]) else outer
            self._are_many |= key.isdecimal()
            if is_column and yielded:
                raise Refused(
                    f"{cursor.name} has text both in {key!r} and in a column before it, and is too large to tell which is "
                    f"meant. {_BY_LINES}"
                )
            if is_column and is_nested:
                has_column = yielded = True
                yield from self._texts()
            elif is_column or has_column:
                cursor.skip()
                is_record |= not has_column
                has_column = True
            elif key == "columns" and (names := self._names()) is not None:
                inner = True
            elif key == "data" and names is not None and cursor.peek() == "[":
                yielded = True
                yield from self._cells(names)
            else:
                inner |= is_nested
                by_rows = cursor.peek() == "[" or (is_nested and self._is_of_chats(key))
                for record in self._elements(False, key) if by_rows else self.records():
                    yielded, has_chats = True, has_chats or self._is_of_chats(key)
                    yield record
                if len(keys) < _MAX_KEYS:
                    keys[key] = None
                if is_nested and not is_whole and len(columns) < _MAX_KEYS:
                    columns.append(key)
        self.split = outer
        belong = [key for key in columns if bare_name(key) in (*BESIDE, _splits.COLUMN)] if has_chats else []
        if belong or (
            self._column == DEFAULT_COLUMN and not yielded and len(belong := columns_of(columns)) == 2
        ):
            raise Refused(
                f"{cursor.name} has its chats in several columns, such as {belong[0]!r}, and is too large to join them. "
                f"{_BY_LINES}"
            )
        if is_record:
            yield None
        elif not inner and not has_column:
            self._note(keys)

    def _names(self) -> list[str] | None:
        """Passes a list of names that has the column, or those of a chat, and returns it. Stays before any other value."""
        written, found = self._cursor.value() or ("", None)
        names = [*map(str, found)] if isinstance(found, list) else []
        has_chats = self._column == DEFAULT_COLUMN and columns_of(names)
        if find_column(names, self._column) is not None or has_chats:
            return names
        if isinstance(found, list):
            self._note(dict.fromkeys(name for name in found if isinstance(name, str)))
        self._cursor.back(written)
        return None

    def _cells(self, names: list[str]) -> Iterator[str | None]:
        """Makes a record of each row."""
        for _ in self._cursor.items():
            written, row = self._whole()
            cells = zip(names, row if isinstance(row, list) else (), strict=False)
            yield written and json.dumps(dict.fromkeys(names) | dict(cells), ensure_ascii=False)

    def _texts(self) -> Iterator[str | None]:
        """Makes a record of each value in a column."""
        start = f"{{{json.dumps(self._column)}: "
        for key in (items := self._cursor.items()):
            written, value = self._whole()
            if key is None and isinstance(value, dict) and is_message(value):  # a chat that is too long
                self._pass(items)
                yield None
                return
            yield written and f"{start}{written}}}"
