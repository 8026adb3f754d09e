"""Finds the records in JSON: in an array, in objects that span lines, inside an object, or in the columns of pandas."""

import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text import _files, _splits
from scape_gasloc.text._columns import is_record, text_column, to_json
from scape_gasloc.text._files import Item, Kind, Unreadable

JSON = json.JSONDecoder(strict=False, parse_constant=lambda _: None)
"""It accepts line ends and tabs in strings, which people do not escape by hand. NaN, the empty cell of pandas, is null."""
_LONGEST_WORD = 16  # An escape or a word such as -Infinity that is cut gives an error at its beginning.
_MAX_VALUE_CHARACTERS = 2**30
_BETWEEN_VALUES = re.compile(r"[\s,\ufeff]*")


def first_value(head: str, is_cut: bool) -> str:
    """Returns the text of the JSON value at the start of `head`, or "" if it is invalid or prose follows it.

    `is_cut` says that `head` is only the beginning of the file. A value that is valid up to the cut is then returned as it
    is.
    """
    head = head.lstrip()
    try:
        end = JSON.raw_decode(head)[1]
    except (ValueError, RecursionError) as error:
        return head if is_cut and _may_go_on(error) else ""
    next_character = head[end:].lstrip(" \t\n,\ufeff")[:1]
    return head[:end] if next_character in ("", "{", "[") else ""


def _may_go_on(error: Exception) -> bool:
    """Returns whether more text could mend an error of the parser."""
    if not isinstance(error, json.JSONDecodeError):
        return False
    return error.msg.startswith("Unterminated") or len(error.doc) - error.pos < _LONGEST_WORD


def has_record_per_line(file: TextIO, is_named_so: bool) -> bool:
    """Returns whether a file is JSON Lines, judging by its first two lines that are not blank.

    If the first line is broken JSON that the second does not continue, `is_named_so` decides: the suffix is not .json.
    """
    first, following = _next_line(file, most=2**24), _next_line(file, most=2**16)
    if value := first_value(first, is_cut=False):
        is_whole_line = value == first.removesuffix(",")
        return is_whole_line and bool(following)  # A single line may be one large object or array.
    # The line is broken, or the beginning of a longer value.
    is_opening = first.startswith("[") or first.endswith(("{", "[", ","))
    spans_lines = is_opening and bool(first_value(f"{first}\n{following}", is_cut=True))
    return is_named_so and not spans_lines


def _next_line(file: TextIO, most: int) -> str:
    """Returns the next line that is not blank, stripped and of at most `most` characters, or ""."""
    while line := file.readline(most):
        if line.strip():
            return line.strip()
    return ""


def read_json(file: TextIO, name: str, column: str) -> Iterator[Item]:
    """Yields the records of a file. An array is streamed, but an object that contains the records is parsed whole."""
    number = 0
    for text, value, is_in_array in _parse_values(file, name):
        if is_in_array or not isinstance(value, dict) or is_record(value, column):
            records = [text]
        else:
            # The object is a container. If no record is found in it, its likeliest one is passed on, whose keys the error
            # about the missing column then names.
            records = [*map(to_json, find_records(value, column))] or [to_json(_likely_record(value))]
        for record in records:
            number += 1
            yield f"{name}:{number}", Kind.JSON, record


def _parse_values(file: TextIO, name: str) -> Iterator[tuple[str, Any, bool]]:
    """Yields (text, value, whether it is an array's element) for each top-level JSON value or element of such an array."""
    # `text` is a buffer that is refilled whenever a value does not end in it, and `position` is how far it is parsed.
    text, position, lines_before, is_in_array = "", 0, 0, False
    while True:
        position = _BETWEEN_VALUES.match(text, position).end()  # type: ignore[union-attr]
        if text.startswith("]" if is_in_array else "[", position):
            position, is_in_array = position + 1, not is_in_array
            continue
        try:
            value, end = JSON.raw_decode(text, position)
        except json.JSONDecodeError as error:  # The value may go on in text that is not read yet.
            reads_on = _may_go_on(error) and len(text) - position <= _MAX_VALUE_CHARACTERS
            more = file.read(max(_files.CHUNK_CHARACTERS, len(text) - position)) if reads_on else ""
            if more:
                lines_before += text.count("\n", 0, position)
                text, position = text[position:] + more, 0
                continue
            if position == len(text) and not is_in_array:  # the regular end of the file
                return
            raise Unreadable(
                f"{name} is not valid JSON in line {lines_before + error.lineno} ({error.msg}), or has an object of "
                "more than 1 GB. Repair it, or save it as .jsonl with one record on each line."
            ) from None
        except ValueError, RecursionError:
            problem = "is nested too deeply, or has a number that is too long"
            raise Unreadable(f"{name} {problem}. Save it with one record on each line.") from None
        yield text[position:end], value, is_in_array
        position = end


def find_records(value: Any, column: str) -> list[Any]:
    """Returns the records anywhere in a JSON value, which are the objects that have a document in `column`.

    Records below a key that names a split, such as "test", get that key as their column "split".
    """
    if is_record(value, column):
        return [value]
    # A list is returned whole, so that the caller reports entries that are no records.
    if isinstance(value, list):
        return value if any(find_records(x, column) for x in value) else []
    if not isinstance(value, dict):
        return []
    rows = _table_rows(value, column)
    if rows and is_record(rows[0], column):
        return rows
    records = []
    for key, inner in value.items():
        split = {_splits.COLUMN: key} if _splits.parse_split(key.partition("_")[0]) else {}
        records += [x | split if isinstance(x, dict) else x for x in find_records(inner, column)]
    return records


def _table_rows(table: dict[str, Any], column: str) -> list[dict[str, Any]]:
    """Returns the rows of a table that pandas wrote by columns or with orient="split", or [] if it is none."""
    names, data = table.get("columns"), table.get("data")
    if isinstance(names, list) and isinstance(data, list) and all(isinstance(x, list) for x in data):
        return [dict(zip(map(str, names), row, strict=False)) for row in data]
    # A column is a list, or an object with a key for each row.
    columns = {key: dict(enumerate(x)) for key, x in table.items() if isinstance(x, list)}
    columns |= {key: x for key, x in table.items() if isinstance(x, dict)}
    # The first value of each column stands for it, since a value's type helps to find the text.
    first_values = {key: next(filter(None, x.values()), None) for key, x in columns.items()}
    name = text_column(first_values, column)
    if not name:
        return []
    return [{key: x.get(row) for key, x in columns.items()} for row in columns[name]]


def _likely_record(container: dict[str, Any]) -> Any:
    """Returns the object whose keys an error should list, if none has the column."""
    arrays = (x for x in container.values() if isinstance(x, list) and x)
    return next((x[0] for x in arrays if isinstance(x[0], dict)), container)
