"""Decides whether a table's quotes enclose cells or are text. All rows vote, since the first quote may come anywhere."""

import collections
import csv
import re
from collections.abc import Iterable, Sequence
from typing import Any

from scape_gasloc.text._csv_rows import Row

ESCAPED: dict[str, Any] = {"escapechar": "\\", "doublequote": False}  # MySQL
UNQUOTED: dict[str, Any] = {"quoting": csv.QUOTE_NONE}  # PostgreSQL, and tables typed by hand
_DECISIVE_ROWS = 1000
_NEARLY_ALL = 0.9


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
