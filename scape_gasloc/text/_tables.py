"""Reads CSV, TSV and similar tables as people and spreadsheets save them, with the standard library's `csv`."""

import contextlib
import csv
import io
import itertools
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TextIO

from scape_gasloc.text import _chats
from scape_gasloc.text._columns import columns_to_read, row_item
from scape_gasloc.text._files import Item, Kind, Unreadable

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\ud800"  # In a single column all others are text, and no decoded text has this character.
_MAX_TITLE_LINES = 20
_MAX_CELL_CHARACTERS = 2**30


class Header(NamedTuple):
    """Holds the names of a table's columns, the number of lines down to them, and the options of `csv`."""

    names: list[str]
    lines: int
    dialect: dict[str, Any]


def find_header(head: str, column: str) -> Header | None:
    """Returns the row at the start of a table that names `column`. Without one, a number counts the columns."""
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    lines, headers = io.StringIO(head).readlines(), []
    if column.isdecimal():
        delimiter = _NO_DELIMITER
        with contextlib.suppress(csv.Error):
            delimiter = csv.Sniffer().sniff("".join(lines[:_MAX_TITLE_LINES]), _DELIMITERS).delimiter
        names = [
            str(i) for i, _ in enumerate(next(filter(None, csv.reader(lines, delimiter=delimiter)), ()), 1)
        ]
        return Header(names, 0, {"delimiter": delimiter}) if column in names else None
    for (number, line), delimiter in itertools.product(enumerate(lines[:_MAX_TITLE_LINES], 1), _DELIMITERS):
        names = next(csv.reader([line], delimiter=delimiter))
        if columns_to_read(names, column):
            is_spaced = len(names) > 1 and all(x.startswith(" ") for x in names[1:])  # id, "a, b"
            dialect = {"delimiter": delimiter if names[1:] else _NO_DELIMITER, "skipinitialspace": is_spaced}
            headers.append(Header(next(csv.reader([line], **dialect)), number, dialect))  # type: ignore[arg-type]
    # A title may name the column too, but the rows do not fit it, or it fills only its first cell.
    rank = lambda x: (count_rows(head, x, 5) > 0, any(x.names[1:]), len(x.names))  # noqa: E731
    return max(headers, key=rank, default=None)


def require_header(head: str, column: str, name: str) -> Header:
    if header := find_header(head, column):
        return header
    raise Unreadable(
        f"{name} has no column {column!r}. It begins with {head[:150]!r}. {_chats.ADVICE.format('NAME')} "
        "--column 2 is the second column of a table without names."
    )


def count_rows(head: str, header: Header, most: int) -> int:
    """Returns how many of the first `most` rows have the header's width."""
    rows = itertools.islice(_parse_rows(io.StringIO(head), header, {}), most)
    return sum(cells is not None for _, _, cells in rows)


def choose_quoting(open_file: Callable[[], Any], header: Header, header_is_quoted: bool) -> dict[str, Any]:
    """Returns the use of quotes that the fewest rows contradict. All rows count, since the first quote may come anywhere."""
    d = re.escape(header.dialect["delimiter"])
    # Tables with tabs or bars often have no quoting, and then `"Hello."` is speech. A writer quotes for a reason.
    is_tsv = header.dialect["delimiter"] in "\t|" and not header_is_quoted
    reason = f'(?=(?:[^"]*(?:""|[,;{d}]))|")' * is_tsv
    # Each is the options of `csv`, and what a row that was written with them cannot contain.
    doubled: tuple[dict[str, Any], str] = {}, "(?!)"
    escaped = {"escapechar": "\\", "doublequote": False}, rf'[^\\{d} ]"[^{d}\n]'  # MySQL, Spark
    unquoted = {"quoting": csv.QUOTE_NONE}, f'(?:^|{d})"{reason}(?:[^"]|"")*"(?:{d}|$)'
    faults: list[tuple[int, dict[str, Any]]] = []
    for quoting, pattern in (unquoted, doubled, escaped) if is_tsv else (doubled, escaped, unquoted):
        contradicts = re.compile(pattern).search
        with open_file() as (file, _):
            rows = _parse_rows(file, header, quoting)
            count = sum(cells is None or ('"' in text and bool(contradicts(text))) for _, text, cells in rows)
        if not count:
            return quoting
        faults.append((count, quoting))
    return min(faults, key=lambda x: x[0])[1]


def read_table(
    file: TextIO, name: str, header: Header, quoting: dict[str, Any], column: str
) -> Iterator[Item]:
    """Yields a document for each row."""
    wanted = {x: header.names.index(x) for x in columns_to_read(header.names, column)}
    for lines, _, cells in _parse_rows(file, header, quoting):
        if cells is None:  # A quote that is not closed takes the next rows with it.
            yield from ((f"{name}:{line}", Kind.BROKEN_ROW, "") for line in lines)
        else:
            yield row_item(f"{name}:{lines[0]}", {x: cells[i] for x, i in wanted.items()})


def _parse_rows(
    file: TextIO, header: Header, quoting: dict[str, Any]
) -> Iterator[tuple[range, str, list[str] | None]]:
    """Yields the line numbers, the text and the cells of each row below the header. A broken row has no cells."""
    lines, copies = itertools.tee(itertools.islice(file, header.lines, None))
    reader, width = csv.reader(lines, strict=True, **header.dialect, **quoting), len(header.names)
    while True:
        before, cells = reader.line_num, None
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error:
            pass
        text = "".join(itertools.islice(copies, reader.line_num - before))
        # Joined tables repeat the names, and spreadsheets add empty rows and cells.
        if cells is None or (any(map(str.strip, cells)) and (width == 1 or cells != header.names)):
            fits = cells is not None and len(cells) >= width and not any(map(str.strip, cells[width:]))
            numbers = range(header.lines + before + 1, header.lines + reader.line_num + 1)
            yield numbers, text, cells if fits else None
