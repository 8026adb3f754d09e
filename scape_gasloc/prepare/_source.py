"""Finds what --source names: text on this machine or on the hub, or the token files of another trainer."""

import difflib
import os
import pathlib
import re
from typing import Any

from scape_gasloc._files import on_disk
from scape_gasloc.data._hub import is_hub_name, similar_local_names
from scape_gasloc.prepare._bin_conversion import TokenFiles
from scape_gasloc.prepare._bin_discovery import list_names, select_bins
from scape_gasloc.prepare._bin_files import BIN, IDX
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _sources, _splits
from scape_gasloc.text._discovery import describe_skipped, is_text_name
from scape_gasloc.text._hub_source import PRESETS, HubSource
from scape_gasloc.text._sources import Source

_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)


def open_source(settings: Settings, before: dict[str, Any] | None) -> tuple[Source, tuple[str, ...]]:
    """Returns the source, and sentences for the user about files that were passed over."""
    path = on_disk(settings.source, "--source")
    if settings.source == "stdlib" or (settings.source in PRESETS and not path.exists()):
        return _open_text_source(settings, before), ()
    choice = select_bins(path, settings)
    if choice.parts:
        return TokenFiles(choice, settings), choice.remarks
    source = _open_text_source(settings, before)
    remarks = [*choice.remarks]
    if isinstance(source, _sources.Files):
        if path.is_dir() and not settings.files and not remarks:
            remarks.append(describe_skipped(path, source.names) or "")
        if source.validation:
            remarks.append(f"For validation, by their names: {list_names(source.validation)}.")
        if source.unread:
            remarks.append(
                f"Held out by their names, and not read: {list_names(source.unread)}. --split all reads them."
            )
    named = path.absolute().name.partition(".")[0] if path.exists() else settings.split
    if _splits.parse_split(named) not in (None, "train") and (not path.is_dir() or named.isalpha()):
        remarks.append(
            f"WARNING: {named} is named as held out, but it is all that was given, so it is trained on."
        )
    return source, tuple(filter(None, remarks))


def _open_text_source(settings: Settings, before: dict[str, Any] | None) -> Source:
    """Opens a source of text. A data set on the hub is read at the commit that an earlier call recorded."""
    path = on_disk(settings.source, "--source")
    if settings.source == "stdlib":
        return _sources.stdlib(settings.limit_bytes)
    if path.exists():
        layout = settings.column, settings.unescaped_separator, settings.limit_bytes
        by_names = settings.split != _splits.ALL
        return _sources.open_local(path, *layout, settings.files, settings.encoding, by_names)
    if _is_path(settings.source):
        raise not_found(path)
    if not (before or settings.source in PRESETS or _is_hub_dataset(settings)):
        raise ValueError(f"{not_found(path)} For a data set of this name on the hub, add --revision main.")
    name, subset, split = PRESETS.get(settings.source, (settings.source, settings.subset, settings.split))
    revision = before["source"]["revision"] if before else settings.revision
    return HubSource(name, subset, split, settings.column, revision, settings.limit_bytes)


def not_found(path: pathlib.Path) -> ValueError:
    """Returns the error for a source that is not there."""
    names = os.listdir(path.parent) if path.parent.is_dir() else []
    similar = difflib.get_close_matches(path.name, names, n=1)
    return ValueError(
        f"there is no file or folder {path}. "
        f"{f'Did you mean {path.parent / similar[0]}?' if similar else 'Check its name.'}"
    )


def _is_path(source: str) -> bool:
    """Returns whether a name can only mean a file or folder. Data sets on the hub are called NAME or OWNER/NAME."""
    return not _NAME.fullmatch(source) or (_is_file_name(source) and pathlib.Path(source).parent.is_dir())


def _is_file_name(source: str) -> bool:
    return is_text_name(source) or source.endswith((BIN, IDX))


def _is_hub_dataset(settings: Settings) -> bool:
    """Returns whether a name that could be a mistyped path is meant for the hub."""
    source = settings.source
    if settings.subset or settings.revision:
        return True
    if "/" in source:
        return is_hub_name(source) and not _is_file_name(source)
    return not {*similar_local_names(source)} - {*settings.out.parts[:1]}  # --out is there already.
