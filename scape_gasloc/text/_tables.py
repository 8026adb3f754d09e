"""Reads tables of text (CSV, TSV and similar) as people and spreadsheets save them, with the standard library's `csv`.

The first rows determine the separator, the quotes and the row with the names of the columns: the right ones give a column of
the requested name.
"""

from __future__ import annotations

import collections
import csv
import dataclasses
import io
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any

from scape_gasloc.text._columns import find_column
from scape_gasloc.text._stored import Refused

_MAX_CELL_CHARACTERS = 2**30
_DELIMITERS = ",;\t|"
_ESCAPED: dict[str, Any] = {"escapechar": "\\", "doublequote": False}  # MySQL
_UNQUOTED: dict[str, Any] = {"quoting": csv.QUOTE_NONE}  # PostgreSQL, and tables typed by hand
_HEAD_ROWS = 60
_MAX_TITLE_ROWS = 20


@dataclasses.dataclass(frozen=True)
class Table:
    """The layout of a table."""

    dialect: dict[str, Any]
    names: tuple[str, ...]
    names_row: int
    """The number of rows above the first row of text."""
    column: int
    rows: int
    """The number of rows in the beginning of the file that are not empty."""
    regular_rows: int
    """The number of those rows that are as wide as the row of names."""


def layout(head: str, complete: bool, column: str) -> Table | None:
    """Returns the layout of a table, or None if it has no such column.

    Args:
      head: the beginning of the file.
      complete: whether `head` is the whole file.
      column: the name of the column, or its number, from 1, in a table without names.
    """
    # If a table has a single column, separators are part of the text, and one that does not occur reads it best.
    likely = [delimiter for delimiter in _DELIMITERS if delimiter not in head][:1]
    likely += [delimiter for delimiter in _DELIMITERS if delimiter in head]
    tables = (_table(*_first_rows(head, complete, delimiter), column) for delimiter in likely)
    return max(filter(None, tables), key=lambda table: (table.regular_rows, len(table.names)), default=None)


def table_of(head: str, complete: bool, column: str, name: str) -> Table:
    """Returns the `layout` of the file `name`. Raises ValueError if it has no such column."""
    if (table := layout(head, complete, column)) is not None:
        return table
    raise Refused(
        f"{name} has no column {column!r}, only {_names(head)[:200]}. Use --column NAME, or "
        "--column 2 for the second column of a table without names."
    )


def _names(head: str) -> str:
    """Returns the row that probably has the names of the columns, for an error."""
    best: tuple[tuple[int, int], list[str]] = (0, 0), []
    for delimiter in _DELIMITERS:
        rows, _ = _first_rows(head, False, delimiter)
        widths = collections.Counter(len(row) for row in rows if not _blank(row))
        width, count = widths.most_common(1)[0] if widths else (0, 0)
        if width > 1 or (width and not best[1]):
            best = max(best, ((count, width), next(row for row in rows if len(row) == width)))
    return ", ".join(best[1])


def cells(lines: Iterable[str], name: str, table: Table) -> Iterator[tuple[int, bytes | None]]:
    """Yields the line number and the text of each row. The text is None where the row is broken."""
    # The whole process shares this limit, so it is never lowered.
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL_CHARACTERS))
    reader = csv.reader(lines, strict=True, **table.dialect)
    for number in itertools.count():
        line = reader.line_num + 1
        try:
            row = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            if "unexpected end" in str(error) or "limit" in str(error):
                raise Refused(
                    f"each quote that opens a cell must be closed, got one in line {line} of {name} that is not. Close "
                    "it there."
                ) from error
            # A quote that is not closed takes the next rows with it.
            yield from ((broken, None) for broken in range(line, reader.line_num + 1))
            continue
        is_header = len(row) > 1 and tuple(row) == table.names  # Joined tables repeat the names.
        if number < table.names_row or _blank(row) or is_header:
            continue
        fits = _fits(row, len(table.names))
        yield line, row[table.column].encode("utf-8", "surrogateescape") if fits else None


def _first_rows(head: str, complete: bool, delimiter: str) -> tuple[list[list[str]], dict[str, Any]]:
    """Returns the first rows, and the dialect in which they were read."""
    dialect: dict[str, Any] = {"delimiter": delimiter}
    rows, quoted, failed = _parsed(head, complete, dialect)
    if failed and '\\"' in head:
        escaped = _parsed(head, complete, dialect | _ESCAPED)
        if escaped[2] < failed:
            dialect |= _ESCAPED
            rows, quoted, failed = escaped
    if failed > quoted:
        dialect = {"delimiter": delimiter, **_UNQUOTED}
        rows, _, _ = _parsed(head, complete, dialect)
    names = max(rows, key=len, default=[])  # the first of the widest rows
    if len(names) > 1 and all(cell.startswith(" ") for cell in names[1:]):  # id, "a, b"
        dialect["skipinitialspace"] = True
        rows, _, _ = _parsed(head, complete, dialect)
    return rows, dialect


def _parsed(head: str, complete: bool, dialect: dict[str, Any]) -> tuple[list[list[str]], int, int]:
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


def _table(rows: list[list[str]], dialect: dict[str, Any], column: str) -> Table | None:
    """Returns the layout of the table with these first rows, or None if it has no such column."""
    filled = [row for row in rows if not _blank(row)]
    usual_width = max(
        collections.Counter(map(len, filled)).items(), key=lambda item: item[::-1], default=(0, 0)
    )[0]
    # The names of the columns fill more cells than the rows above them: titles and comments. A title may have more commas
    # than the table, so rows that do not fit do not count.
    cells_above = 0
    tables: list[Table] = []
    for number, row in enumerate(rows[:_MAX_TITLE_ROWS]):
        cells_filled = sum(not _blank([cell]) for cell in row)
        if cells_filled > cells_above and (name := find_column(row, column)) is not None:
            regular = sum(_fits(other, len(row)) for other in filled)
            tables.append(Table(dialect, tuple(row), number + 1, row.index(name), len(filled), regular))
        if _fits(row, usual_width) and not row[0].startswith("#"):
            cells_above = max(cells_above, cells_filled)
    if tables:
        return max(tables, key=lambda table: table.regular_rows)
    if column.isdecimal() and filled and 0 < int(column) <= (width := max(map(len, filled))):
        regular = sum(_fits(row, width) for row in filled)
        return Table(dialect, ("",) * width, 0, int(column) - 1, len(filled), regular)
    return None


def _blank(row: list[str]) -> bool:
    return not any(cell and not cell.isspace() for cell in row)


def _fits(row: list[str], width: int) -> bool:
    """Returns whether a row has `width` cells. Spreadsheets add empty ones at the end."""
    return len(row) >= width and _blank(row[width:])
