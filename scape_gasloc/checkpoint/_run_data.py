"""Finds the token files of a run from any working folder; its settings name them relative to its first one."""

import contextlib
import json
from pathlib import Path

from scape_gasloc._files import Place, place
from scape_gasloc.checkpoint._checkpoints import CHECKPOINT_FOLDER, finished
from scape_gasloc.checkpoint._integrity import META
from scape_gasloc.data.token_file import open_tokens


def find(folder: Place, source: str | tuple[str, ...]) -> str | tuple[str, ...]:
    """Returns `data.source` of the run in `folder`, with the right path for sources that are not in the working folder.

    Looks in the folders above the run for token files with the checksum in a checkpoint. Without a checkpoint there must be
    only one match. A source that is not found keeps its path.
    """
    if not isinstance(folder, Path):
        return source
    checksums = _checksums(folder)
    if isinstance(source, str):
        return _find(folder, source, checksums)
    return tuple(_find(folder, name, checksums) for name in source)


def _find(folder: Path, source: str, checksums: set[str]) -> str:
    if source == "stdlib" or Path(source).is_absolute() or not isinstance(place(source), Path):
        return source
    above = [*folder.absolute().parents, *folder.resolve().parents]
    there = {(x / source).resolve() for x in above if (x / source / "train.tokens").is_file()}
    here = Path(source)
    if checksums:
        there = set() if _checksum(here) in checksums else {x for x in there if _checksum(x) in checksums}
    elif (here / "train.tokens").is_file() or len(there) > 1:
        there = set()
    return str(min(there)) if there else source


def _checksum(source: Path) -> str:
    try:
        return open_tokens(source / "train.tokens", verify=False).header.checksum
    except (ValueError, OSError):
        return ""


def _checksums(folder: Path) -> set[str]:
    """The checksums of the token files in the newest checkpoint that can be read."""
    for step in reversed(finished(folder)):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            meta = json.loads((folder / CHECKPOINT_FOLDER / str(step) / META).read_bytes())
            return set(meta["data"]["data"]["checksum"].split())
    return set()
