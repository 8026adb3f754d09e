"""Reads tables of text (CSV, TSV and similar) as people and spreadsheets save them, with the standard library's `csv`.

The first rows determine the separator and the row with the names of the columns: the right ones give a column of the
requested name. The whole file determines the quotes.
"""

import collections
import csv
import dataclasses
import io
import re
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text import _chats, _splits
from scape_gasloc.text._columns import find_column, is_chat_column
from scape_gasloc.text._csv_rows import ESCAPED, UNQUOTED, detect_quoting, read_rows
from scape_gasloc.text._raw_files import ROW_SLACK, TooLong, Unreadable, suffixes

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\ud800"  # No decoded text has this character.
_HEAD_ROWS = 60
_MAX_TITLE_ROWS = 20


@dataclasses.dataclass(frozen=True)
class Table:
    """Describes a table's dialect, header and text column."""

    dialect: dict[str, Any]
    names: tuple[str, ...]
    names_row: int
    """The number of rows above the first row of text."""
    column: int
    rows: int
    """The number of rows in the beginning of the file that are not empty."""
    regular_rows: int
    """The number of those rows that are as wide as the row of names."""
    has_chats: bool = False
    """Whether `column` has chats or answers, to which other columns belong."""


def detect_layout(head: str, complete: bool, column: str) -> Table | None:
    """Infers a table's layout from its start, or returns None if it lacks `column`, a name or a 1-based number."""
    # If a table has a single column, separators are part of the text, and one that does not occur reads it best.
    likely = [_NO_DELIMITER, *(delimiter for delimiter in _DELIMITERS if delimiter in head)]
    tables = (_layout_from_rows(*_first_rows(head, complete, delimiter), column) for delimiter in likely)
    return max(filter(None, tables), key=lambda table: (table.regular_rows, len(table.names)), default=None)


def require_layout(head: str, complete: bool, column: str, name: str) -> Table:
    """Returns the layout of the table in file `name`. Raises ValueError if it has no such column."""
    if (table := detect_layout(head, complete, column)) is not None:
        return table
    raise Unreadable(
        f"{name} has no column {column!r}, only {_guess_header(head)[:200]}. {_chats.ADVICE.format('NAME')} "
        "--column 2 is the second column of a table without names."
    )


def _guess_header(head: str) -> str:
    """Returns the row that probably has the names of the columns, for an error."""
    best: tuple[tuple[int, int], list[str]] = (0, 0), []
    for delimiter in _DELIMITERS:
        rows, _ = _first_rows(head, False, delimiter)
        widths = collections.Counter(len(row) for row in rows if not _is_blank(row))
        width, count = widths.most_common(1)[0] if widths else (0, 0)
        if width > 1 or (width and not best[1]):
            best = max(best, ((count, width), next(row for row in rows if len(row) == width)))
    return ", ".join(best[1])


def fit_quoting(file: TextIO, name: str, table: Table, limit: int) -> Table:
    """Returns the layout with the quotes that fit all rows of the file."""
    base = {key: value for key, value in table.dialect.items() if key not in ESCAPED | UNQUOTED}
    delimiter = base["delimiter"]
    is_tsv = delimiter in "\t|" or (delimiter == _NO_DELIMITER and suffixes(name)[0] in (".tsv", ".tab"))
    rows = read_rows(file, base, limit + ROW_SLACK)
    quoting = detect_quoting(rows, delimiter, len(table.names), is_tsv)
    return dataclasses.replace(table, dialect=base | quoting)


def cells(file: TextIO, name: str, table: Table, limit: int) -> Iterator[tuple[int, bytes | None]]:
    """Yields the line number and the text of each row: None if the row is broken, `TooLong` if it is far above `limit`."""
    names, split = list(table.names), find_column(table.names, _splits.COLUMN)
    for number, (lines, _, row, problem) in enumerate(read_rows(file, table.dialect, limit + ROW_SLACK)):
        if problem == "open":
            raise Unreadable(
                f"a quote that opens a cell in line {lines[0]} of {name} is never closed. Close it there."
            )
        if problem == "broken":  # A quote that is not closed takes the next rows with it.
            yield from ((line, None) for line in lines)
        elif problem:
            yield lines[0], TooLong()
        # Joined tables repeat the names.
        elif number >= table.names_row and not _is_blank(row) and not (len(row) > 1 and row == names):
            if not _has_width(row, len(names)):
                yield lines[0], None
            elif table.has_chats:
                record = {names[table.column]: ""} | dict(zip(names, row, strict=False))
                yield lines[0], _chats.to_record(record)
            else:
                text = row[table.column].encode("utf-8", "surrogateescape")
                yield lines[0], _splits.tag_split(text, split and row[names.index(split)])


def _first_rows(head: str, complete: bool, delimiter: str) -> tuple[list[list[str]], dict[str, Any]]:
    """Returns the first rows, and the dialect in which they were read."""
    dialect: dict[str, Any] = {"delimiter": delimiter}
    rows, quoted, failed = _parse_head(head, complete, dialect)
    if failed and '\\"' in head:
        escaped = _parse_head(head, complete, dialect | ESCAPED)
        if escaped[2] < failed:
            dialect |= ESCAPED
            rows, quoted, failed = escaped
    if failed > quoted:
        dialect = {"delimiter": delimiter, **UNQUOTED}
        rows, _, _ = _parse_head(head, complete, dialect)
    names = max(rows, key=len, default=[])  # the first of the widest rows
    if len(names) > 1 and all(cell.startswith(" ") for cell in names[1:]):  # id, "a, b"
        dialect["skipinitialspace"] = True
        rows, _, _ = _parse_head(head, complete, dialect)
    return rows, dialect


def _parse_head(head: str, complete: bool, dialect: dict[str, Any]) -> tuple[list[list[str]], int, int]:
    """Returns the first rows, the number of rows with quotes, and the number of broken rows, which become empty."""
    lines = io.StringIO(head).readlines()
    reader = csv.reader(lines, strict=True, **dialect)
    rows: list[list[str]] = []
    quoted = failed = 0
    opening = re.compile(f'(?:^|{re.escape(dialect["delimiter"])} ?)"')
    while len(rows) < _HEAD_ROWS:
        line = reader.line_num
        try:
            rows.append(next(reader))
            quoted += opening.search(lines[line]) is not None
        except StopIteration:
            return (rows if complete else rows[:-1]), quoted, failed
        except csv.Error as error:
            if not complete and "unexpected end" in str(error):
                break
            rows.append([])
            failed += 1
    return rows, quoted, failed


def _layout_from_rows(rows: list[list[str]], dialect: dict[str, Any], column: str) -> Table | None:
    """Returns the layout of the table with these first rows, or None if it has no such column."""
    filled = [row for row in rows if not _is_blank(row)]
    widths = collections.Counter(map(len, filled))
    common_width = max(widths, key=lambda width: (widths[width], width), default=0)
    # The names of the columns fill more cells than the rows above them: titles and comments. A title may have more commas
    # than the table, so rows that do not fit do not count.
    cells_above = 0
    tables: list[Table] = []
    for number, row in enumerate(rows[:_MAX_TITLE_ROWS]):
        cells_filled = sum(not _is_blank([cell]) for cell in row)
        name = find_column(row, column)
        if name is None and column == _chats.DEFAULT_COLUMN:
            name = next(iter(_chats.chat_columns(row)), None)
        if cells_filled > cells_above and name is not None:
            regular = sum(_has_width(other, len(row)) for other in filled)
            has_chats = is_chat_column(name, row)
            table = Table(dialect, tuple(row), number + 1, row.index(name), len(filled), regular, has_chats)
            tables.append(table)
        if _has_width(row, common_width) and not row[0].startswith("#"):
            cells_above = max(cells_above, cells_filled)
    if tables:
        return max(tables, key=lambda table: (not table.has_chats, table.regular_rows))
    if column.isdecimal() and filled and 0 < int(column) <= (width := max(map(len, filled))):
        regular = sum(_has_width(row, width) for row in filled)
        return Table(dialect, ("",) * width, 0, int(column) - 1, len(filled), regular)
    return None


def _is_blank(row: list[str]) -> bool:
    return not any(cell and not cell.isspace() for cell in row)


def _has_width(row: list[str], width: int) -> bool:
    """Returns whether a row has `width` cells. Spreadsheets add empty ones at the end."""
    return len(row) >= width and _is_blank(row[width:])
