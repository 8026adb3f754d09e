"""The journal of all benches that compare losses: a line of JSON for each finished run, so that none is trained twice."""

import contextlib
import json
import pathlib
from typing import Any

from scape_gasloc import _json

Row = dict[str, Any]


def read(journal: pathlib.Path) -> list[Row]:
    """The runs in a journal; none if there is no such file."""
    return parsed(text_of(journal))


def parsed(text: str) -> list[Row]:
    """The runs in a journal's text."""
    runs = []
    for line in text.splitlines():
        with contextlib.suppress(json.JSONDecodeError):  # a full disk may have cut a line short
            runs.append(_json.loads(line))
    return runs


def add(journal: pathlib.Path, run: Row) -> Row:
    """Appends a run, and returns it. Several processes may fill one journal."""
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("a") as file:
        file.write(("" if text_of(journal)[-1:] in "\n" else "\n") + _json.dumps(run) + "\n")
    return run


def text_of(journal: pathlib.Path) -> str:
    return journal.read_text() if journal.exists() else ""
