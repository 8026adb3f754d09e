"""The folder of a long study, which belongs to one text and which several processes fill at once."""

import contextlib
import fcntl
import json
import pathlib
from collections.abc import Iterable, Iterator
from typing import Any

from scripts.bench._lib.common import save
from scripts.bench._lib.english import key_of
from scripts.bench._lib.study import Study, finished


def bind_to_text(out: pathlib.Path, text: pathlib.Path) -> None:
    """Notes the text of a folder; raises ValueError if it has runs on another."""
    if not (text / "manifest.json").is_file():
        raise ValueError(
            f"text must be a folder that scape-gasloc prepare made, but {text} has no manifest.json."
        )
    parts = json.loads((text / "manifest.json").read_text(encoding="utf-8"))["parts"]
    noted = out / "text.json"
    if not noted.exists():
        save(noted, parts, indent=1)
    elif json.loads(noted.read_text()) != parts:
        raise ValueError(
            f"{out} has runs on another text than {text}, and their losses do not compare. Use another --out."
        )


@contextlib.contextmanager
def claim(lock: pathlib.Path, wait: bool = False) -> Iterator[bool]:
    """Whether this process has the lock. The system releases it when the process ends, in whatever way."""
    lock.parent.mkdir(exist_ok=True)
    with lock.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError:
            yield False
        else:
            yield True
            lock.unlink(missing_ok=True)  # whoever takes it now finds the run in the journal


def fill(study: Study[Any], runs: Iterable[Any], unfinished: pathlib.Path) -> None:
    """Trains the runs that are neither in the journal nor in the hands of another process."""
    runs = list(runs)
    done = finished(study.journal, type(runs[0])) if runs else {}
    for run in (run for run in runs if run not in done):
        with claim(unfinished / f"{key_of(run)}.lock") as is_ours:
            if is_ours:
                study.result(run)
