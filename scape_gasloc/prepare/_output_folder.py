"""Locks, validates and finalizes the output folder of a data preparation.

OUT/.unfinished contains the settings (asked.json), the progress (state.json) and the growing files. When all are complete,
they move to OUT, manifest.json last: a folder without it has no usable data.
"""

import contextlib
import fcntl
import json
import os
import pathlib
import shutil
from collections.abc import Iterator
from typing import Any

from scape_gasloc._files import replace_atomically
from scape_gasloc.data._fast_tokenizer import CONFIG, SIDECARS, TEMPLATE
from scape_gasloc.data.corpus import SPLITS
from scape_gasloc.migrations import migrate_manifest

WORK, TOKENIZER = ".unfinished", "tokenizer"
MANIFEST, ASKED, STATE = "manifest.json", "asked.json", "state.json"
_DATA_FILES = [f"{split}.{suffix}" for split in SPLITS for suffix in ("tokens", "documents", "prompts")]


@contextlib.contextmanager
def lock(out: pathlib.Path) -> Iterator[pathlib.Path]:
    """Creates OUT/.unfinished and gives its path. Another process cannot write to the folder until this one is done."""
    work = out / WORK
    for path in (out, *out.parents):
        if path.exists() and not path.is_dir():
            raise ValueError(
                f"the folder {out} cannot be made, because {path} is a file. Name another --out."
            )
    work.mkdir(parents=True, exist_ok=True)
    folder = os.open(out, os.O_RDONLY)
    try:
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ValueError(
                f"another process is preparing data in {out}. Wait until it has ended, or use another --out."
            ) from error
        work.mkdir(exist_ok=True)  # Another process may have removed it just before it released the lock.
        yield work
    finally:
        os.close(folder)
        with contextlib.suppress(OSError):  # Folders that are not empty stay.
            work.rmdir()
            out.rmdir()


def previous_request(out: pathlib.Path) -> dict[str, Any] | None:
    """Returns the settings and the source of an earlier call with the same folder, or None if there was none."""
    for path in (out / MANIFEST, out / WORK / ASKED):
        if path.exists():
            return migrate_manifest(json.loads(path.read_bytes()), path)
    files = [name for name in _DATA_FILES if (out / name).exists()]
    if files:
        raise ValueError(
            f"{out} already has {', '.join(files)}, but no {MANIFEST} that says how they were made. Use another --out, or "
            "--restart to delete them."
        )
    return None


def check_same(before: dict[str, Any], now: dict[str, Any], out: pathlib.Path) -> None:
    """Raises ValueError if the settings or the source differ from those of an earlier call."""
    changed = []
    for part in ("settings", "source"):
        old, new = before.get(part) or {}, now[part]
        for name in sorted(old.keys() | new.keys()):
            if old.get(name) != new.get(name):
                changed.append(f"{name} was {old.get(name)!r:.80}, is {new.get(name)!r:.80}")
    if changed:
        raise ValueError(
            f"{out} already has data from another text or other settings: {'; '.join(changed)}. Use another --out, or "
            "--restart to delete its data."
        )


def clear(out: pathlib.Path) -> None:
    """Removes the files of earlier calls, and nothing else."""
    # The manifest goes first, since the others are not used without it. The next tokenizer may lack some files of this
    # one, and would take them for its own.
    for name in (MANIFEST, *_DATA_FILES, *_tokenizer_sidecars(out)):
        (out / name).unlink(missing_ok=True)
    clear_work(out / WORK)


def _tokenizer_sidecars(out: pathlib.Path) -> list[str]:
    """Returns the tokenizer's optional files that the manifest lists, or none if it cannot be read."""
    try:
        checksums_by_file = json.loads((out / MANIFEST).read_bytes())["tokenizer"]["blake2b"]
        # Every tokenizer writes CONFIG anew.
        return [name for name in (*SIDECARS, TEMPLATE) if name in checksums_by_file and name != CONFIG]
    except OSError, ValueError, KeyError, TypeError:
        return []


def clear_work(work: pathlib.Path) -> None:
    """Empties OUT/.unfinished."""
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(exist_ok=True)


def complete(out: pathlib.Path) -> dict[str, Any]:
    """Moves the complete files to OUT and returns the manifest, which moves last. Can be repeated if it was interrupted."""
    work = out / WORK
    for path in sorted(work.iterdir()):
        # Hidden files are incomplete: a process was killed while it wrote them.
        if path.is_file() and path.name[0] != "." and path.name not in (ASKED, STATE, MANIFEST):
            os.replace(path, out / path.name)
    if (work / MANIFEST).exists():
        os.replace(work / MANIFEST, out / MANIFEST)
    clear_work(work)
    return json.loads((out / MANIFEST).read_bytes())


def write_json(path: pathlib.Path, value: dict[str, Any]) -> None:
    """Writes a JSON file, which is complete and on disk when this returns."""
    text = json.dumps(value, indent=1, ensure_ascii=False) + "\n"
    with replace_atomically(path) as file:
        # The name of a file may be no UTF-8. It then has surrogates, for which JSON has escapes.
        file.write(text.encode("utf-8", "backslashreplace"))
