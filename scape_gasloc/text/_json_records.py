"""Finds the records in JSON that does not have one on each line: in an array, over several lines, or inside an object.

Only one record is in memory at a time. Records are yielded unparsed, since the encoder processes parse them.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text import _chats, _splits
from scape_gasloc.text._chats import ANSWERS, COLUMNS, DEFAULT_COLUMN, chat_columns, is_chat, is_message
from scape_gasloc.text._columns import find_column, text_column
from scape_gasloc.text._json_cursor import JSON, Cursor
from scape_gasloc.text._raw_files import TooLong, Unreadable

_CHUNK_CHARACTERS = 2**20
_SEARCHED_CHUNKS = 256
_GUESS_CHARACTERS = 2**22  # of a value, while the format is guessed
_MAX_KEYS = 100  # that are kept of an object, for errors and to recognize a message
_BY_LINES = "Save it with one record on each line, in pandas by to_json(orient='records', lines=True)."


def starts_with_a_record(file: TextIO, column: str) -> bool | None:
    """Returns whether a JSON file's first record has the column, or None if the file ends too early."""
    try:
        first = next(_RecordScanner(Cursor(file, "", _GUESS_CHARACTERS), column).records(top=True), "0")
        record = None if first is None else JSON.decode(first)
    except EOFError:
        return None
    except (ValueError, RecursionError):
        return False
    return first is None or (isinstance(record, dict) and text_column(record, column) is not None)


def mentions_column(file: TextIO, column: str) -> bool:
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


def is_long_jsonl(file: TextIO) -> bool:
    """Returns whether a file with a very long first line is JSON Lines, judging by its second line."""
    start = ""
    while piece := file.readline(_CHUNK_CHARACTERS):
        start = start or piece.lstrip()[:1]
        if start and piece.endswith("\n"):
            break
    while piece := file.readline(_CHUNK_CHARACTERS):
        if not piece.isspace():
            return start != "[" or piece.lstrip()[0] == "["
    return False


def is_jsonl(head: str, column: str, named_so: bool) -> bool:
    """Returns whether a file starting with `head` is JSON Lines. `named_so`, a .jsonl suffix, decides unclear cases."""
    lines = [line for line in head.split("\n") if line and not line.isspace()]
    start = lines[0].lstrip()[0] if lines else ""
    if start == "[":
        # The head may end inside the second line.
        return len(lines) > 1 and isinstance(_try_parse_line(lines[0]), list) and lines[1].lstrip()[0] == "["
    first = _try_parse_line(lines[0]) if lines else None
    if start != "{" or (first is None and len(lines) == 1):
        return named_so or isinstance(first, str)
    if isinstance(first, dict):
        # A single line is a record or contains all of them.
        value = first.get(text_column(first, column) or "")
        return len(lines) > 1 or isinstance(value, str) or is_chat(value)
    # The first line is broken, or is only a part of an object.
    if _starts_with_a_value(head):
        return False
    return named_so or any(isinstance(_try_parse_line(line), dict) for line in lines[1:9])


def records(file: TextIO, name: str, column: str, limit: int) -> Iterator[bytes]:
    """Yields the JSON of each object that has `column`, or `TooLong` if it exceeds `limit` characters."""
    finder, count = _RecordScanner(Cursor(file, name, limit), column), 0
    for record in finder.records(top=True):
        count += 1
        if record is None:
            yield TooLong()
        else:
            yield _splits.tag_split(record.encode("utf-8", "surrogateescape"), finder.split)
    if not count and finder.others:
        raise Unreadable(
            f"JSON must have objects with the text in {column!r}, got {', '.join(finder.others)[:200]} in {name}. "
            + _chats.ADVICE.format("NAME")
        )


def _try_parse_line(line: str) -> Any:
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


class _RecordScanner:
    """Scans JSON for records. Its methods consume a value and yield its records, with None for an oversized one."""

    def __init__(self, cursor: Cursor, column: str):
        self._cursor, self._column, self._are_many = cursor, column, False
        self.others: dict[str, None] = {}
        """The keys of objects that do not have the column, for an error."""
        self.split: str | None = None
        """The key above the latest record that names a split, as in {"train": [...], "test": [...]}."""

    def records(self, top: bool = False) -> Iterator[str | None]:
        """Yields the records in the next value, or in all remaining values at the `top` level."""
        cursor = self._cursor
        while start := cursor.peek():
            if start == "[":
                yield from self._scan_array(top)
            elif start == "{":
                yield from self._scan_object(top)
            else:
                written, _ = self._read_value()
                if top:
                    yield written
            if not top:
                return
            if cursor.peek() == ",":
                cursor.take(",")

    def _read_value(self) -> tuple[str | None, Any]:
        """Consumes a value and returns it raw and parsed. For an oversized object, only the keys are returned."""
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
            find_column((key,), self._column) is not None or self._is_chat_key(key) or is_answer
        )

    def _is_chat_key(self, key: str | None) -> bool:
        return self._column == DEFAULT_COLUMN and key in COLUMNS

    def _scan_array(self, top: bool, key: str | None = None) -> Iterator[str | None]:
        """Yields the records in an array. In a nested array, only objects with the text column count."""
        are_records, skipped = top, list[str | None]()
        for _ in (items := self._cursor.items()):
            written, value = self._read_value()
            if not are_records and self._is_chat_key(key) and is_chat(value):  # a column of chats
                yield f"{{{json.dumps(key)}: {written}}}"
            elif not are_records and isinstance(value, str | list):
                self._remember_keys({key or "": None})
            elif not are_records and isinstance(value, dict):
                if self._is_chat_key(key) and is_message(value):  # Only a chat that is too long comes here.
                    self._skip_rest(items)
                    yield None
                    return
                if written:
                    are_records = text_column(value, self._column) is not None
                else:
                    are_records = any(map(self._may_be_column, value))
                if not are_records:
                    self._remember_keys(value)
                    skipped = skipped or [written]
                else:  # A record without the column is an error that the parser reports.
                    yield from skipped
            if are_records:
                yield written

    def _skip_rest(self, items: Iterator[str | None]) -> None:
        """Skips the remaining values of an array or object."""
        for _ in items:
            self._cursor.skip()

    def _remember_keys(self, keys: dict[str, Any]) -> None:
        if len(self.others) < _MAX_KEYS:
            self.others |= dict.fromkeys(keys)

    def _scan_object(self, top: bool) -> Iterator[str | None]:
        """Yields the records of an object, which is itself a record, a column-oriented table, or a container."""
        try:
            found = self._cursor.value()
        except EOFError:  # The file was cut short, perhaps after many records.
            found = None
        if found is None:
            yield from self._scan_members(False)
            return
        written, value = found
        name = text_column(value, self._column)
        if name is not None and name.lower() in ANSWERS and self._column == DEFAULT_COLUMN:
            # Settings have an input and an output too. Records follow each other, or have numbers as their keys.
            self._are_many |= top and bool(self._cursor.peek())
            name = name if self._are_many or "input" not in chat_columns(value) else None
        if rows := self._columnar_records(value):
            yield from rows
            return
        if name is not None and (is_chat(value[name]) or not isinstance(value[name], dict | list)):
            yield written
            return
        self._cursor.back(written)
        if name is None:
            yield from self._scan_members(True)
            return
        for key in self._cursor.items():
            if key == name and self._cursor.peek() in ("[", "{"):
                yield from self._column_records()
            else:
                self._cursor.skip()

    def _columnar_records(self, table: dict[str, Any]) -> Iterator[str] | None:
        """Transposes a column-oriented table into records, or returns None if it is not one with a usable column."""
        columns = {
            key: x if isinstance(x, dict) else dict(enumerate(x))
            for key, x in table.items()
            if isinstance(x, dict | list)
        }
        keys = next(iter(columns.values()), {}).keys()
        if not keys or len(columns) < len(table) or any(x.keys() != keys for x in columns.values()):
            return None
        first = {name: next((v for v in x.values() if v is not None), None) for name, x in columns.items()}
        name = text_column(first, self._column)
        if name is None or (isinstance(first[name], dict | list) and not is_chat(first[name])):
            return None
        return (json.dumps({name: x[key] for name, x in columns.items()}, ensure_ascii=False) for key in keys)

    def _scan_members(self, is_parsed: bool) -> Iterator[str | None]:
        """Yields records from an object key by key, if it lacks the text column or is too large to parse at once."""
        cursor, keys = self._cursor, dict[str, None]()
        inner = has_column = is_record = yielded = False
        names: list[str] | None = None  # of the columns, in pandas' orient="split"
        has_chats, outer, columns = False, self.split, list[str]()
        for key in cursor.items():
            key, is_nested = key or "", cursor.peek() in ("[", "{")
            is_column = key == self._column if has_column else find_column((key,), self._column) is not None
            self.split = key if _splits.parse_split(key.partition("_")[0]) else outer
            self._are_many |= key.isdecimal()
            if is_column and yielded:
                raise Unreadable(
                    f"{cursor.name} has text both in {key!r} and in a column before it, and is too large to tell which is "
                    f"meant. {_BY_LINES}"
                )
            if is_column and is_nested:
                has_column = yielded = True
                yield from self._column_records()
            elif is_column or has_column:
                cursor.skip()
                is_record |= not has_column
                has_column = True
            elif key == "columns" and (names := self._read_header()) is not None:
                inner = True
            elif key == "data" and names is not None and cursor.peek() == "[":
                yielded = True
                yield from self._row_records(names)
            else:
                inner |= is_nested
                by_rows = cursor.peek() == "[" or (is_nested and self._is_chat_key(key))
                for record in self._scan_array(False, key) if by_rows else self.records():
                    yielded, has_chats = True, has_chats or self._is_chat_key(key)
                    yield record
                if len(keys) < _MAX_KEYS:
                    keys[key] = None
                if is_nested and not is_parsed and len(columns) < _MAX_KEYS:
                    columns.append(key)
        self.split = outer
        belong = (
            [key for key in columns if _chats.bare_name(key) in (*_chats.EXTRAS, _splits.COLUMN)]
            if has_chats
            else []
        )
        if belong or (
            self._column == DEFAULT_COLUMN and not yielded and len(belong := chat_columns(columns)) == 2
        ):
            raise Unreadable(
                f"{cursor.name} has its chats in several columns, such as {belong[0]!r}, and is too large to join them. "
                f"{_BY_LINES}"
            )
        if is_record:
            yield None
        elif not inner and not has_column:
            self._remember_keys(keys)

    def _read_header(self) -> list[str] | None:
        """Consumes and returns a list of column names that includes text or chat columns. Otherwise does not advance."""
        written, found = self._cursor.value() or ("", None)
        names = [*map(str, found)] if isinstance(found, list) else []
        has_chats = self._column == DEFAULT_COLUMN and chat_columns(names)
        if find_column(names, self._column) is not None or has_chats:
            return names
        if isinstance(found, list):
            self._remember_keys(dict.fromkeys(name for name in found if isinstance(name, str)))
        self._cursor.back(written)
        return None

    def _row_records(self, names: list[str]) -> Iterator[str | None]:
        """Makes a record of each row."""
        for _ in self._cursor.items():
            written, row = self._read_value()
            cells = zip(names, row if isinstance(row, list) else (), strict=False)
            yield written and json.dumps(dict.fromkeys(names) | dict(cells), ensure_ascii=False)

    def _column_records(self) -> Iterator[str | None]:
        """Makes a record of each value in a column."""
        start = f"{{{json.dumps(self._column)}: "
        for key in (items := self._cursor.items()):
            written, value = self._read_value()
            if key is None and isinstance(value, dict) and is_message(value):  # a chat that is too long
                self._skip_rest(items)
                yield None
                return
            yield written and f"{start}{written}}}"
