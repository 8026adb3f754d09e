"""Computes and verifies the checksums of a checkpoint's files, to detect corruption before loading.

A checkpoint in a folder that has no checksums is of an earlier version. Orbax had finished it, so it counts as undamaged.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from scape_gasloc._buckets import BucketError, BucketPath
from scape_gasloc._files import Place, names_below, write_atomically
from scape_gasloc._shell_commands import here, quote_path

FILE = "checksums.json"
ORBAX_DONE = "commit_success.txt"
META = "meta/metadata"
_CHUNK_BYTES = 1 << 22

Sums = dict[str, tuple[int, int]]  # name of a file -> its size and CRC-32


def checksum_files(folder: Path, names: Iterable[str]) -> Sums:
    return {name: _checksum_file(folder / name) for name in names}


def checksum_bytes(data: bytes) -> tuple[int, int]:
    return len(data), zlib.crc32(data)


def write_checksums(folder: Place, sums: Sums) -> None:
    write_atomically(folder / FILE, (json.dumps(sums, indent=0, sort_keys=True) + "\n").encode())


def read_checksums(folder: Place) -> Sums:
    """Reads a checkpoint's stored checksums. Legacy checkpoints have none."""
    try:
        stored = json.loads((folder / FILE).read_text())
    except FileNotFoundError:
        return {}
    return {str(name): (int(size), int(crc)) for name, (size, crc) in stored.items()}


def seal(folder: Path) -> None:
    """Writes the checksums of all files of a finished checkpoint. Raises OSError if there is none."""
    if not folder.is_dir():
        raise FileNotFoundError(f"no checkpoint in {folder}")
    write_checksums(folder, checksum_files(folder, (name for name in names_below(folder) if name != FILE)))


def newest_intact(
    folder: Place, steps: Sequence[int], check: Callable[[Place], str | None]
) -> tuple[int, list[str]]:
    """Returns the newest of `steps` that passes `check`, and the newer ones' problems. Raises ValueError if none does."""
    problems: list[str] = []
    for step in reversed(steps):
        problem = check(folder / str(step))
        if not problem:
            return step, problems
        problems.append(f"the checkpoint of step {step} is damaged: {problem}")
    if problems:
        raise ValueError(
            f"there is no intact checkpoint in {folder}: {'; '.join(problems)} (nothing was loaded). Restore these files, "
            "or start a new run."
        )
    raise ValueError(
        f"there is no whole checkpoint in {folder}: the run ended before its first. Resume it: "
        + here(f"scape-gasloc train --resume {quote_path(folder.parent)}.")
    )


def why_unfinished(folder: Place) -> str | None:
    """Says why a folder is no finished checkpoint, or returns None."""
    if not (folder / "meta").is_dir():
        return f"{folder / 'meta'} is missing"
    if not any((folder / mark).is_file() for mark in (FILE, ORBAX_DONE)):
        return f"{folder} was not finished"  # in the bucket from which the run was copied
    return None


def find_damage(folder: Place, chosen: Callable[[list[str]], list[str]] = list) -> str | None:
    """Describes the first corrupt or missing file of a checkpoint, or returns None.

    chosen: takes the names of all files, and returns those to read.

    Raises:
      BucketError: the bucket cannot be read, which is no damage.
    """
    try:
        sums = read_checksums(folder)
    except BucketError:
        raise
    except (ValueError, TypeError, AttributeError, RecursionError, OSError) as error:
        return f"{folder / FILE} cannot be read ({error})"
    present = set(names_below(folder))
    for name in chosen(sorted(sums)):
        path, (size, crc) = folder / name, sums[name]
        if name not in present:  # a name that is not listed could lead anywhere
            return f"{path} is missing"
        try:
            found_size, found_crc = _checksum_file(path)
        except BucketError:
            raise
        except OSError as error:
            return f"{path} cannot be read ({error})"
        if found_size != size:
            return f"{path} has {found_size} bytes of {size}"
        if found_crc != crc:
            return f"{path} fails its checksum"
    return None


def _checksum_file(path: Place) -> tuple[int, int]:
    if isinstance(path, BucketPath):
        return checksum_bytes(path.read_bytes())
    size, crc = 0, 0
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            size, crc = size + len(chunk), zlib.crc32(chunk, crc)
    return size, crc
