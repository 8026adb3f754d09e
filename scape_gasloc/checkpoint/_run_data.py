"""Locates a run's token files, whose stored paths are relative to its original working directory."""

import contextlib
import json
from pathlib import Path

from scape_gasloc._files import Place, place
from scape_gasloc.checkpoint._checkpoints import CHECKPOINT_FOLDER, finished
from scape_gasloc.checkpoint._integrity import META
from scape_gasloc.data.token_file import open_tokens


def _locate_sources(folder: Place, source: str | tuple[str, ...]) -> str | tuple[str, ...]:
    """Returns `data.source` of the run in `folder`, with the right path for sources that are not in the working folder.

    Searches the run's parent folders for the checkpoint's checksum, or without one for a unique match. Others keep their
    path.
    """
    if not isinstance(folder, Path):
        return source
    checksums = _saved_checksums(folder)
    if isinstance(source, str):
        return _locate_source(folder, source, checksums)
    return tuple(_locate_source(folder, name, checksums) for name in source)


def _locate_source(folder: Path, source: str, checksums: set[str]) -> str:
    if source == "stdlib" or Path(source).is_absolute() or not isinstance(place(source), Path):
        return source
    above = [*folder.absolute().parents, *folder.resolve().parents]
    there = {(x / source).resolve() for x in above if (x / source / "train.tokens").is_file()}
    if checksums:
        if _read_checksum(Path(source)) in checksums:
            return source
        there = {x for x in there if _read_checksum(x) in checksums}
    elif Path(source, "train.tokens").is_file() or len(there) > 1:
        return source
    return str(min(there)) if there else source


def _read_checksum(source: Path) -> str:
    try:
        return open_tokens(source / "train.tokens", verify=False).header.checksum
    except (ValueError, OSError):
        return ""


def _saved_checksums(folder: Path) -> set[str]:
    """Returns the token file checksums recorded in the newest readable checkpoint."""
    for step in reversed(finished(folder)):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            meta = json.loads((folder / CHECKPOINT_FOLDER / str(step) / META).read_bytes())
            return set(meta["data"]["data"]["checksum"].split())
    return set()
