"""Finds what --source names: text on this machine or on the hub, or the token files of another trainer."""

import difflib
import os
import pathlib
import re
from collections.abc import Iterator
from typing import Any

from _scape_common.messages import list_names
from scape_gasloc._files import on_disk
from scape_gasloc.data._hub import is_hub_name, similar_local_names
from scape_gasloc.data.corpus import source_files, stdlib_folder
from scape_gasloc.foreign_tokens.conversion import open_token_files
from scape_gasloc.foreign_tokens.files import IDX, SUFFIXES
from scape_gasloc.prepare._converter import Converter
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _splits
from scape_gasloc.text._discovery import (
    all_names,
    count_suffixes,
    filter_by_glob,
    is_auxiliary,
    is_code_or_docs,
    is_records,
    is_text_name,
    select_files,
)
from scape_gasloc.text._hub_source import PRESETS, HubSource
from scape_gasloc.text._sources import Files

Source = Files | HubSource | Converter
# What opens a path as a `Converter`, or returns None -> the suffixes of its files.
_CONVERTERS = {open_token_files: (*SUFFIXES, IDX)}
_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)


def open_source(settings: Settings, before: dict[str, Any] | None) -> tuple[Source, tuple[str, ...]]:
    """Opens what --source names, and returns it with remarks for the user, such as on files that were passed over.

    `before` is the request of an earlier call for the same output folder, or None.
    """
    path = on_disk(settings.source, "--source")
    if settings.source == "stdlib" or (settings.source in PRESETS and not path.exists()):
        return _open_text_source(settings, before), ()
    for open_converter in _CONVERTERS:
        converter = open_converter(path, settings)
        if converter is not None:
            return converter, ()
    source = _open_text_source(settings, before)
    remarks: list[str] = []
    if isinstance(source, Files) and path.is_dir():
        remarks += _describe_choice(source, settings)
    source_name = path.absolute().name.partition(".")[0] if path.exists() else settings.split
    is_held_out = _splits.parse_split(source_name) not in (None, "train")
    if is_held_out and (not path.is_dir() or source_name.isalpha()):  # A folder test_1 may mean anything.
        remarks.append(
            f"WARNING: {source_name} is named as held out, but it is all that was given, so it is trained on."
        )
    return source, tuple(remarks)


def _open_text_source(settings: Settings, before: dict[str, Any] | None) -> Source:
    """Opens a source of text. A data set on the hub is read at the commit that an earlier call recorded."""
    path = on_disk(settings.source, "--source")
    if settings.source == "stdlib":
        folder = stdlib_folder()
        names = [name for name, _ in source_files(folder)]
        return Files(folder, names, column="", separator="", limit_bytes=settings.limit_bytes, is_stdlib=True)
    if path.exists():
        train, validation = ([path.name], []) if path.is_file() else _choose_files(path, settings)
        return Files(
            folder=path.parent if path.is_file() else path,
            names=validation + train,
            column=settings.column,
            separator=settings.unescaped_separator,
            limit_bytes=settings.limit_bytes,
            encoding=settings.encoding,
            validation=validation,
        )
    if _is_path(settings.source):
        raise not_found(path)
    if not (before or settings.source in PRESETS or _is_hub_dataset(settings)):  # It may be a mistyped path.
        raise ValueError(f"{not_found(path)} For a data set of this name on the hub, add --revision main.")
    name, subset, split = PRESETS.get(settings.source, (settings.source, settings.subset, settings.split))
    revision = before["source"]["revision"] if before else settings.revision
    return HubSource(name, subset, split, settings.column, revision)


def _splits_of_files(folder: pathlib.Path, settings: Settings) -> dict[str, _splits.Use]:
    """Returns the files of a folder that may be read, and what their names say that they are for."""
    names = all_names(folder)
    names = filter_by_glob(names, settings.files) if settings.files else [*filter(is_text_name, names)]
    if settings.split == _splits.ALL:
        return dict.fromkeys(names, "train")
    return _splits.infer_splits(names, is_records, is_code_or_docs)


def _choose_files(folder: pathlib.Path, settings: Settings) -> tuple[list[str], list[str]]:
    """Returns a folder's files for training and those for validation."""
    split_of = _splits_of_files(folder, settings)

    def choose(use: _splits.Use) -> list[str]:
        names = [name for name in split_of if split_of[name] == use]
        return names if settings.files else select_files(folder, names, settings.column, settings.encoding)

    train = choose("train")
    held_out = [name for name in split_of if split_of[name] != "train"]
    # One or two scripts or readmes beside held-out records are not what the user wants to train on.
    is_no_corpus = all(is_auxiliary(x) and not is_records(x) for x in train) and len(train) < 3
    if held_out and (not train or (is_no_corpus and any(map(is_records, held_out)))):
        raise ValueError(
            f"{folder} has nothing to train on, only files that are named for validation or testing, such as "
            f"{held_out[0]}. To read them all the same, add --split {_splits.ALL}."
        )
    if not train:
        missing = "parquet, JSON, text or a table with the column"
        if settings.files:
            missing = f"a file {settings.files}"
        raise ValueError(
            f"no text was found in {folder}, which is without {missing} (it has "
            f"{count_suffixes(all_names(folder)) or 'no file'}). Choose files by --files '*.log'."
        )
    # Validation files must be of the same kind as the training files: both records, such as tables, or both plain text.
    validation = choose("validation") or choose("dev")
    return train, [x for x in validation if is_records(x) == is_records(train[0])]


def _describe_choice(source: Files, settings: Settings) -> Iterator[str]:
    """Yields sentences on the files of a folder that are not trained on."""
    read = set(source.names)
    others = [name for name in all_names(source.folder) if name not in read]
    if others and not settings.files:
        first = list_names(source.names)
        yield f"Read {len(read)} of {len(read) + len(others)} files ({first}). Passed over: {count_suffixes(others)}."
    if source.validation:
        yield f"For validation, by their names: {list_names(source.validation)}."
    split_of = _splits_of_files(source.folder, settings)
    if unread := [name for name in others if split_of.get(name, "train") != "train"]:
        yield f"Held out by their names, and not read: {list_names(unread)}. --split all reads them."


def not_found(path: pathlib.Path) -> ValueError:
    """Returns the error for a source that is not there."""
    names = os.listdir(path.parent) if path.parent.is_dir() else []
    similar = difflib.get_close_matches(path.name, names, n=1)
    advice = f"Did you mean {path.parent / similar[0]}?" if similar else "Check its name."
    return ValueError(f"there is no file or folder {path}. {advice}")


def _is_path(source: str) -> bool:
    """Returns whether a name can only mean a file or folder. Data sets on the hub are called NAME or OWNER/NAME."""
    return not _NAME.fullmatch(source) or (_is_file_name(source) and pathlib.Path(source).parent.is_dir())


def _is_file_name(source: str) -> bool:
    return is_text_name(source) or any(map(source.endswith, _CONVERTERS.values()))


def _is_hub_dataset(settings: Settings) -> bool:
    """Returns whether a name that could be a mistyped path is meant for the hub."""
    source = settings.source
    if settings.subset or settings.revision:
        return True
    if "/" in source:
        return is_hub_name(source) and not _is_file_name(source)
    lookalikes = set(similar_local_names(source))
    # The folder of --out exists already, and often has a similar name.
    return not lookalikes - set(settings.out.parts[:1])
