"""A journal has a line of JSON for each finished run, so that none is repeated."""

import contextlib
import json
import pathlib
from typing import Any

from scape_gasloc import _json


def read(journal: pathlib.Path) -> list[dict[str, Any]]:
    """Returns the runs in a journal, or none if there is no such file."""
    runs = []
    for line in _text_of(journal).splitlines():
        with contextlib.suppress(json.JSONDecodeError):  # a full disk may have cut a line short
            runs.append(_json.loads(line))
    return runs


def add(journal: pathlib.Path, run: dict[str, Any]) -> dict[str, Any]:
    """Appends a run, and returns it. Several processes may fill one journal."""
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("a") as file:
        file.write(("" if _text_of(journal)[-1:] in "\n" else "\n") + _json.dumps(run) + "\n")
    return run


def _text_of(journal: pathlib.Path) -> str:
    return journal.read_text() if journal.exists() else ""
