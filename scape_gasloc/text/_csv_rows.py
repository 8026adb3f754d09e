"""Cuts a table into rows with the standard library's `csv`, and passes over long ones without holding them in memory.

It also decides whether a table's quotes enclose cells or are text. All rows vote, since the first quote may come anywhere.
"""

import collections
import csv
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal, NamedTuple, TextIO

_MAX_CELL_CHARACTERS = 2**31 - 1
_PIECE_CHARACTERS = 2**18
_KEPT_LINES = 20

Problem = Literal["", "broken", "open", "too long"]
"""A row is open if the file ends inside one of its quotes."""
ESCAPED: dict[str, Any] = {"escapechar": "\\", "doublequote": False}  # MySQL
UNQUOTED: dict[str, Any] = {"quoting": csv.QUOTE_NONE}  # PostgreSQL, and tables typed by hand
_DECISIVE_ROWS = 1000
_NEARLY_ALL = 0.9


class Row(NamedTuple):
    """Holds a parsed table row. It has no cells if it has a problem."""

    lines: range
    """The numbers of its lines, from 1."""
    written: list[str]
    """Its first lines as they stand in the file."""
    cells: list[str]
    problem: Problem


class _TooLong(Exception):
    """Carries the text that made a row too long."""


def read_rows(file: TextIO, dialect: dict[str, Any], limit: int) -> Iterator[Row]:
    """Yields the rows of a table. Those with more than `limit` characters are too long."""
    # The whole process shares this limit, so it is never lowered.
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL_CHARACTERS))
    written: list[str] = []
    room = passed = 0

    def next_line() -> str:
        nonlocal room, passed
        line = file.readline(room + 1)
        room -= len(line)
        if room < 0:
            raise _TooLong(line)
        if line:
            passed += 1
            if len(written) < _KEPT_LINES:
                written.append(line)
        return line

    reader = csv.reader(iter(next_line, ""), strict=True, **dialect)
    while True:
        first, room, written = passed + 1, limit, []
        cells: list[str] = []
        problem: Problem = ""
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            problem = _classify_error(error)
        except _TooLong as long:
            # The reader asks for a second line only inside quotes.
            count, problem = _skip_long_row(long.args[0], file, dialect, in_quotes=bool(written))
            passed, written = passed + count, written or [long.args[0][:_PIECE_CHARACTERS]]
        yield Row(range(first, passed + 1), written, cells, problem)


def _classify_error(error: csv.Error) -> Problem:
    return "open" if "unexpected end" in str(error) else "broken"


def _skip_long_row(start: str, file: TextIO, dialect: dict[str, Any], in_quotes: bool) -> tuple[int, Problem]:
    """Reads to the end of a row that continues with `start`. Returns the number of lines, and the row's problem.

    `csv` reads each piece alone, after a character that brings it to where the piece before has ended.
    """
    signs = '"\\ ' + dialect["delimiter"]  # What these mean depends on their neighbours.
    pieces = itertools.chain(
        (start[at : at + _PIECE_CHARACTERS] for at in range(0, len(start), _PIECE_CHARACTERS)),
        iter(lambda: file.readline(_PIECE_CHARACTERS), ""),
    )
    before, held, lines = '"' * in_quotes, "", 0
    problem: Problem = "too long"
    for piece in itertools.chain(pieces, [""]):
        text = held + piece
        end = len(text.rstrip(signs)) if piece else len(text)
        text, held = (text[:end], text[end:]) if len(text) - end < _PIECE_CHARACTERS else (text, "")
        if text and problem != "broken" and (before != '"' or '"' in text):
            try:
                next(csv.reader([before + text], strict=True, **dialect), None)
                before = "x"
            except csv.Error as error:
                before, problem = ('"', problem) if _classify_error(error) == "open" else ("x", "broken")
        if text.endswith("\n"):
            lines += 1
            if before != '"':
                return lines, problem
    return lines + 1, "open" if before == '"' else problem


def detect_quoting(rows: Iterable[Row], delimiter: str, width: int, is_tsv: bool) -> dict[str, Any]:
    """Infers `csv` quoting options from rows read with the default ones. `is_tsv` marks a format that is often unquoted."""
    votes = collections.Counter[str]()
    opening = re.compile(f'(?:^|{re.escape(delimiter)} ?)"')
    # A cell with \" inside, up to its end or that of the row as it was read.
    escaping = re.compile(
        rf'{opening.pattern}[^"]*\\"(?:[^"\\]|\\.)*+(?:"(?:{re.escape(delimiter)}|\r?$)|\Z)', re.DOTALL
    )
    # Spreadsheets quote cells with commas in any table, and some writers those that are empty or have blanks around them.
    needless = re.compile(rf'{opening.pattern}[^\s",;][^",;]*[^\s",;]"')
    for row in rows:
        text = "".join(row.written)
        if not ('"' in text and opening.search(text)):
            vote = "inside" if '"' in text else "none"
        elif is_tsv and _are_separate_rows(row.written, delimiter, width):
            vote = "text"
        elif row.problem in ("broken", "open"):
            vote = "escaped" if escaping.search(text) else "text"
        elif '""' in text and any('"' in cell for cell in row.cells):
            vote = "doubled"
        elif len(row.lines) > 1 or delimiter in "".join(row.cells):
            vote = "needed"
        else:
            vote = "needless" if needless.search(text) else "optional"
        votes[vote] += 1
        if vote in ("text", "escaped", "doubled") and votes[vote] >= _DECISIVE_ROWS:
            break
    enclosing = votes["doubled"] + votes["escaped"] + votes["needed"]
    # "Good morning." may be speech, unless the writer of the file quotes every text.
    unneeded = votes["optional"] + votes["needless"]
    if not is_tsv or unneeded > _NEARLY_ALL * (votes.total() - 1):
        enclosing += unneeded
    # A writer that quotes cells does so for each one with a quotation mark inside.
    if votes["text"] > enclosing or (is_tsv and votes["inside"] + votes["needless"] and not enclosing):
        return UNQUOTED
    return ESCAPED if votes["escaped"] > votes["doubled"] else {}


def _are_separate_rows(lines: Sequence[str], delimiter: str, width: int) -> bool:
    """Returns whether each line of a multi-line quoted row looks like a row itself, as with quoted speech."""
    if len(lines) < 2 or width < 2:
        return False
    split = [line.split(delimiter) for line in lines if line.strip()]
    # Lines of source code in a cell begin with tabs.
    is_regular = all(len(cells) == width and cells[0] for cells in split)
    return is_regular and len({cells[0].isdecimal() for cells in split}) == 1
