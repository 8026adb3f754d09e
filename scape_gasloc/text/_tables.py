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
    """Finds the header among the first lines of a table's text `head`: a row that names `column`. Returns None without one.

    If `column` is a number, the table is taken to have no header, and its columns are counted from 1.
    """
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    lines = io.StringIO(head).readlines()[:_MAX_TITLE_LINES]
    # A first line of only numbers is a header after all, since pandas names columns 0,1,2.
    has_numbers_as_names = re.fullmatch(r"[\d,;|\s]+", "".join(lines[:1]))
    if column.isdecimal() and not has_numbers_as_names:
        return _number_columns(lines, column)
    # There may be several candidates: for other delimiters, and for title lines that contain the name too.
    headers = [x for delimiter in _DELIMITERS for x in _possible_headers(lines, delimiter, column)]

    def plausibility(header: Header) -> tuple[bool, bool, int, int]:
        some_row_has_its_width = any(rows_fit(head, header))
        has_names_after_first = any(header.names[1:])
        # Among candidates that are equal in these, the widest wins, and then the one nearest the top.
        return some_row_has_its_width, has_names_after_first, len(header.names), -header.lines

    return max(headers, key=plausibility, default=None)


def _possible_headers(lines: list[str], delimiter: str, column: str) -> Iterator[Header]:
    """Yields a header for each line that names `column` when it is split at `delimiter`.

    A line is passed over if an earlier one of the same width has at least as many filled cells. That one is then the real
    header, and this is a data row that happens to contain the name.
    """
    most_filled = collections.Counter[int]()  # for each width, the most filled cells in a line so far
    for number, line in enumerate(lines, 1):
        names = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
        filled = sum(map(bool, names))
        if filled > most_filled[len(names)] and columns_to_read(names, column):
            dialect = {"delimiter": delimiter if len(names) > 1 else _NO_DELIMITER}
            # Rows such as `1, "a, b"` need blanks skipped even if the header has none, so that is offered too.
            for skips_blanks in (f"{delimiter} " in line, True):
                yield Header(
                    names, number, dialect | {"skipinitialspace": skips_blanks}, is_quoted='"' in line
                )
        if not line.startswith("#"):  # A comment is no header.
            most_filled[len(names)] = max(most_filled[len(names)], filled)
            if not filled:  # Single cells above an empty line were a title, and do not count.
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
    return Header(names, lines=0, dialect={"delimiter": delimiter}) if column in names else None


def rows_fit(head: str, header: Header) -> list[bool]:
    """Returns for each of the first rows whether it has the header's width."""
    rows = _parse_rows(io.StringIO(head), header, {}, len(head))
    return [row.cells is not None for row in itertools.islice(rows, 5)]


def _choose_quoting(open_file: Callable[[], Any], header: Header, limit: int) -> dict[str, Any]:
    """Returns the `csv` quoting options that the fewest rows contradict. It reads all rows, since quotes may begin late."""
    faults: list[tuple[int, dict[str, Any]]] = []
    for quoting, pattern in _quoting_styles(header):
        contradicts = re.compile(pattern).search
        with open_file() as (file, _):
            rows = _parse_rows(file, header, quoting, limit)
            count = sum(x.cells is None or ('"' in x.text and bool(contradicts(x.text))) for x in rows)
        if not count:
            return quoting
        faults.append((count, quoting))
    _, best = min(faults, key=lambda x: x[0])
    return best


def _quoting_styles(header: Header) -> list[tuple[dict[str, Any], str]]:
    """Returns the ways in which a table may quote its cells, the likeliest first.

    Each is the options of `csv`, and a regular expression that matches rows which that style cannot have written.
    """
    sep = re.escape(header.dialect["delimiter"])
    quoted_cell = '"(?:[^"]|"")*+"'  # with inner quotes doubled
    doubled: dict[str, Any] = {}  # the default of `csv`
    unquoted = {"quoting": csv.QUOTE_NONE}
    escaped = {"escapechar": "\\", "doublequote": False}  # as MySQL and Spark write
    stray_quote_or_backslash = rf'[^\\{sep} ]"[^{sep}\n]|(?<!\\)(?:\\\\)*\\[^"\\{sep}\n]'

    def some_cell_is(pattern: str) -> str:
        return f"(?:^|{sep}){pattern}(?:{sep}|$)"

    if header.dialect["delimiter"] in "\t|" and not header.is_quoted:
        # Such tables often have no quoting, and then `"Hello."` is speech. Only a cell that needs its quotes disproves
        # that: an empty one, or one that contains a delimiter or a quote.
        cell_that_needs_quotes = f'(?="[^"]*(?:""|[,;{sep}])|""){quoted_cell}'
        row_with_partly_quoted_cell = rf'\A(?!(?:(?:{quoted_cell}|[^"{sep}]*+)(?:{sep}|$))++\n?\Z)'
        return [
            (unquoted, some_cell_is(cell_that_needs_quotes)),
            (doubled, row_with_partly_quoted_cell),
            (escaped, stray_quote_or_backslash),
        ]
    nothing, unclosed_cell = "(?!)", '"[^"]*$'
    return [
        (doubled, nothing),
        (escaped, stray_quote_or_backslash),
        (unquoted, some_cell_is(f"(?:{quoted_cell}|{unclosed_cell})")),
    ]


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
            # A quote that is never closed has swallowed the rest of the file. Only its line is lost: reading goes on below.
            yield _Row(row.lines[:1], text="", cells=None)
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
    """Yields the rows below the header, without empty ones. A row whose width does not fit the header has no cells."""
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
        has_all_named_cells, has_extra_text = len(cells) > last_named, any(map(str.strip, cells[width:]))
        yield row if has_all_named_cells and not has_extra_text else row._replace(cells=None)


def _cut_lines(file: TextIO, limit: int) -> Iterator[str]:
    """Yields the lines, truncated after `limit` characters. A quote is appended if an odd number of them was cut off."""
    while line := file.readline(limit + 1):
        rest, dropped_quotes = line, 0
        while rest and not rest.endswith("\n"):
            rest = file.readline(CHUNK_CHARACTERS)
            dropped_quotes += rest.count('"')
        yield line + '"' if dropped_quotes % 2 else line


def _next_row(lines: Iterator[str], number: int, options: dict[str, Any], limit: int) -> _Row:
    """Reads from `lines` the row that begins in line `number`, with the `csv` options. At the end of the file it has no
    lines.

    A row over `limit` characters is not parsed to its end, but its remaining lines are skipped.
    """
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
    if size > limit and options.get("quoting") != csv.QUOTE_NONE:  # Skip until the quotes are balanced.
        is_open = text.count('"') % 2 == 1
        while is_open and (line := next(lines, "")):
            stop += 1
            is_open = line.count('"') % 2 == 0  # An odd number closes it.
    return _Row(range(number, stop), text, cells, is_open)
