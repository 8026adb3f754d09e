"""Reads CSV, TSV and similar tables as people and spreadsheets save them, with the standard library's `csv`."""

import collections
import contextlib
import csv
import io
import itertools
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TextIO

from scape_gasloc.text._columns import columns_to_read, row_item
from scape_gasloc.text._files import CHUNK_CHARACTERS, Damaged, Item, Kind

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\ud800"  # In a single column all others are text, and no decoded text has this character.
_MAX_TITLE_LINES = 20
_MAX_CELL_CHARACTERS = 2**30  # Only the limit of a row counts.


class Header(NamedTuple):
    """Holds the names of a table's columns, the number of lines down to them, and the options of `csv`."""

    names: list[str]
    lines: int
    dialect: dict[str, Any]
    is_quoted: bool = False


class _Row(NamedTuple):
    """Holds a row's line numbers, its text as far as it was kept, and its cells unless it is broken or too long."""

    lines: range
    text: str
    cells: list[str] | None
    is_open: bool = False
    """Whether the file ends inside its quotes."""


def find_header(head: str, column: str) -> Header | None:
    """Returns the row at the start of a table that names `column`. Without one, a number counts the columns."""
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    lines = io.StringIO(head).readlines()[:_MAX_TITLE_LINES]
    has_numbers_as_names = re.fullmatch(r"[\d,;|\s]+", "".join(lines[:1]))  # pandas names columns 0,1,2
    if column.isdecimal() and not has_numbers_as_names:
        return _number_columns(lines, column)
    headers = [x for delimiter in _DELIMITERS for x in _possible_headers(lines, delimiter, column)]

    def plausibility(header: Header) -> tuple[bool, bool, int, int]:
        """Ranks a header above a title that names the column too: rows fit it, it has more names, and it is wider."""
        return any(rows_fit(head, header)), any(header.names[1:]), len(header.names), -header.lines

    return max(headers, key=plausibility, default=None)


def _possible_headers(lines: list[str], delimiter: str, column: str) -> Iterator[Header]:
    """Yields the lines that name the column, unless one above is as full: then that is the header, and this a row."""
    most_filled = collections.Counter[int]()  # width of a line -> cells with text
    for number, line in enumerate(lines, 1):
        names = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
        filled = sum(map(bool, names))
        if filled > most_filled[len(names)] and columns_to_read(names, column):
            dialect = {"delimiter": delimiter if len(names) > 1 else _NO_DELIMITER}
            # Rows such as `1, "a, b"` need blanks skipped even if the header has none, so that is offered too.
            for skips_blanks in (f"{delimiter} " in line, True):
                yield Header(names, number, dialect | {"skipinitialspace": skips_blanks}, '"' in line)
        if not line.startswith("#"):  # A comment is no header.
            most_filled[len(names)] = max(most_filled[len(names)], filled)
            if not filled:  # An empty line ends the title of a single column.
                most_filled[1] = 0


def _number_columns(lines: list[str], column: str) -> Header | None:
    """Returns a header of the names 1, 2, ... for a table without names, or None if it has too few columns."""
    delimiter = "\t"  # The sniffer would prefer a sentence's comma to a tab.
    if "\t" not in "".join(lines[:1]):
        try:
            delimiter = csv.Sniffer().sniff("".join(lines), _DELIMITERS).delimiter
        except csv.Error:
            delimiter = _NO_DELIMITER
    first_row = next(filter(None, csv.reader(lines, delimiter=delimiter)), [])
    names = [str(i + 1) for i in range(len(first_row))]
    return Header(names, 0, {"delimiter": delimiter}) if column in names else None


def rows_fit(head: str, header: Header) -> list[bool]:
    """Returns for each of the first rows whether it has the header's width."""
    rows = _parse_rows(io.StringIO(head), header, {}, len(head))
    return [row.cells is not None for row in itertools.islice(rows, 5)]


def _choose_quoting(open_file: Callable[[], Any], header: Header, limit: int) -> dict[str, Any]:
    """Returns the `csv` quoting options that the fewest rows contradict. It reads all rows, since quotes may begin late."""
    d = re.escape(header.dialect["delimiter"])
    # Tables with tabs or bars often have no quoting, and then `"Hello."` is speech. A writer quotes for a reason.
    is_tsv = header.dialect["delimiter"] in "\t|" and not header.is_quoted
    quoted = '"(?:[^"]|"")*+"'
    with_reason = f'(?="[^"]*(?:""|[,;{d}])|""){quoted}'
    not_quoted_in_full = rf'\A(?!(?:(?:{quoted}|[^"{d}]*+)(?:{d}|$))++\n?\Z)'
    stray_quote_or_backslash = rf'[^\\{d} ]"[^{d}\n]|(?<!\\)(?:\\\\)*\\[^"\\{d}\n]'
    # Each is the options of `csv`, and a pattern that no row has that was written with them.
    doubled: tuple[dict[str, Any], str] = {}, not_quoted_in_full if is_tsv else "(?!)"
    escaped = {"escapechar": "\\", "doublequote": False}, stray_quote_or_backslash  # MySQL, Spark
    enclosed = with_reason if is_tsv else f'(?:{quoted}|"[^"]*$)'
    unquoted = {"quoting": csv.QUOTE_NONE}, f"(?:^|{d}){enclosed}(?:{d}|$)"
    likeliest_first = (unquoted, doubled, escaped) if is_tsv else (doubled, escaped, unquoted)
    faults: list[tuple[int, dict[str, Any]]] = []
    for quoting, pattern in likeliest_first:
        contradicts = re.compile(pattern).search
        with open_file() as (file, _):
            rows = _parse_rows(file, header, quoting, limit)
            count = sum(x.cells is None or ('"' in x.text and bool(contradicts(x.text))) for x in rows)
        if not count:
            return quoting
        faults.append((count, quoting))
    return min(faults, key=lambda x: x[0])[1]


def read_table(
    file: TextIO, reopen: Callable[[], Any], name: str, header: Header, column: str, limit: int
) -> Iterator[Item]:
    """Yields a document for each row of up to `limit` characters. `reopen` opens the file again, as `open_text` does."""
    quoting: dict[str, Any] = {}
    with contextlib.suppress(Damaged):  # The rows before the damage still count.
        quoting = _choose_quoting(reopen, header, limit)
    wanted = {x: header.names.index(x) for x in columns_to_read(header.names, column)}

    def rows() -> Iterator[_Row]:
        for row in _parse_rows(file, header, quoting, limit):
            if not row.is_open:
                yield row
                continue
            yield _Row(row.lines[:1], "", None)  # A quote that is never closed costs only its line.
            with reopen() as (again, _):
                yield from _parse_rows(again, header._replace(lines=row.lines[0]), quoting, limit)

    for lines, text, cells, is_open in rows():
        place = f"{name}:{lines[0]}"
        if cells is not None:
            yield row_item(place, {x: cells[i] for x, i in wanted.items() if i < len(cells)})
        elif len(text) > limit and not is_open:
            yield f"{place} to {lines[-1]}" if len(lines) > 1 else place, Kind.TOO_LONG, ""
        else:  # A quote that is not closed takes the rows up to the next quote with it.
            yield from ((f"{name}:{line}", Kind.BROKEN_ROW, "") for line in lines)


def _parse_rows(file: TextIO, header: Header, quoting: dict[str, Any], limit: int) -> Iterator[_Row]:
    """Yields the rows below the header, without empty ones."""
    lines = itertools.islice(_cut_lines(file, limit), header.lines, None)
    number, width, options = header.lines + 1, len(header.names), header.dialect | quoting
    last_named = max(i for i, name in enumerate(header.names) if name)
    while True:
        row = _next_row(lines, number, options, limit)
        if not row.lines:  # the end of the file
            return
        number, cells = row.lines.stop, row.cells
        if cells is None:
            yield row
            continue
        # Spreadsheets add empty rows and cells, and joined tables repeat the names.
        if not any(map(str.strip, cells)) or (width > 1 and cells == header.names):
            continue
        fits = len(cells) > last_named and not any(map(str.strip, cells[width:]))
        yield row if fits else row._replace(cells=None)


def _cut_lines(file: TextIO, limit: int) -> Iterator[str]:
    """Yields the lines, truncated after `limit` characters. A quote is appended if an odd number of them was cut off."""
    while line := file.readline(limit + 1):
        rest, dropped_quotes = line, 0
        while rest and not rest.endswith("\n"):
            rest = file.readline(CHUNK_CHARACTERS)
            dropped_quotes += rest.count('"')
        yield line + '"' if dropped_quotes % 2 else line


def _next_row(lines: Iterator[str], number: int, options: dict[str, Any], limit: int) -> _Row:
    """Reads the row that begins in line `number`. At the end of the file, it has no lines."""
    taken: list[str] = []
    size, is_open, cells = 0, False, None

    def within_limit() -> Iterator[str]:
        nonlocal size, is_open
        for line in lines:
            taken.append(line)
            size += len(line)
            if size > limit:
                return
            yield line
        is_open = True  # `csv` asked for more than the file has.

    with contextlib.suppress(csv.Error):  # A broken row has no cells.
        cells = next(csv.reader(within_limit(), strict=True, **options), None)
    text, stop = "".join(taken), number + len(taken)
    if size > limit and options.get("quoting") != csv.QUOTE_NONE:  # It ends where its quotes are balanced.
        is_open = text.count('"') % 2 == 1
        while is_open and (line := next(lines, "")):
            stop += 1
            is_open = line.count('"') % 2 == 0  # An odd number closes it.
    return _Row(range(number, stop), text, cells, is_open)
