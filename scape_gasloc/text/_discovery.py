"""Finds the files of a source, and determines the format of each."""

import collections
import fnmatch
import io
import os
import pathlib
import re
from collections.abc import Callable, Collection, Iterator
from typing import Literal, TextIO

from scape_gasloc.text import _chats, _csv_tables, _json_records, _raw_files
from scape_gasloc.text._raw_files import Unreadable, catch_corruption, suffixes
from scape_gasloc.text._utf8 import as_text, open_utf8

Kind = Literal["text", "lines", "json", "table", "parquet", "arrow"]
"""The format of a file. "lines" is JSON with one record on each line, "json" any other JSON."""

PARQUET, _ARROW = ".parquet", ".arrow"
_JSON_LINES, _JSON = (".jsonl", ".ndjson"), ".json"
TABLES = (".csv", ".tsv", ".tab", ".psv")
_PLAIN = (".txt", ".text")
_VAGUE = (*_PLAIN, "", ".dat", ".data", ".log")
"""Files with these suffixes may contain any format, so their content decides."""
_PROSE = frozenset(".md .rst .tex .org .adoc".split())
_ACCESSORY = re.compile(r"(^|/)(readme|licen[cs]e|requirements|([^/]*[_.-])?(merges|vocab|log))\b[^/]*\Z")
_SOURCE_CODE = _PROSE | frozenset(
    ".py .pyi .c .h .cc .cpp .hpp .cu .go .java .js .ts .rs .rb .sh .sql "
    ".jl .r .scala .kt .swift .lua .pl .php".split()
)
_SKIPPED_FOLDERS = {"__pycache__", "node_modules"}
_ABOUT = re.compile(r"(^|/)(readme|licen[sc]e|copying)[^/]*$", re.IGNORECASE)
_HEAD_BYTES = 2**16
_MIN_ROWS = 3
_FEW_FILES = 5  # scripts and readmes, which are no corpus


class NoText(ValueError):
    """A folder has no file to read."""


def select_files(
    folder: pathlib.Path, column: str, pattern: str, encoding: str = "", among: list[str] | None = None
) -> list[str]:
    """Returns the files below a folder, relative to it, that match `pattern`; `among` limits them.

    Without a pattern, it returns the files of one kind, the one with the most bytes: parquet, JSON lines, tables with the
    column, or text and source code. A .json with only questions and answers, or a table without plain text, may well be
    a side file, so those count only where there is no other corpus.
    """
    if not folder.is_dir():
        raise ValueError(f"there is no file or folder {folder}. Check its name.")
    names = all_names(folder) if among is None else among
    if pattern:
        chosen = filter_by_glob(names, pattern)
    else:
        groups: dict[str, list[str]] = {"parquet": [], "lines": [], "text": [], "table": []}
        spare: list[str] = []
        for name in names:
            suffix, packing = suffixes(name)
            if suffix in (PARQUET, _ARROW):
                groups["parquet"].append(name)
            elif suffix in _JSON_LINES or (
                suffix == _JSON and (packing or _has_json_records(folder / name, column, "latin-1"))
            ):
                is_side = suffix == _JSON and not packing and _has_only_qa_pairs(folder / name, column)
                (spare if is_side else groups["lines"]).append(name)
            elif suffix in _PLAIN or suffix in _SOURCE_CODE:
                groups["text"].append(name)
            elif suffix in TABLES and _has_column(folder / name, column, encoding):
                is_side = not _has_column(folder / name, _as_explicit(column), encoding)
                (spare if is_side else groups["table"]).append(name)
        chosen = max(groups.values(), key=lambda group: _total_bytes(folder, group))
        if spare and all(is_auxiliary(x) and not is_records(x) for x in chosen) and len(chosen) <= _FEW_FILES:
            chosen = spare
        if not chosen:  # Next to other files, a .json probably contains settings.
            chosen = [name for name in names if suffixes(name)[0] == _JSON]
    if not chosen:
        missing = f"a file {pattern}" if pattern else "parquet, JSON, text or a table with the column"
        common = collections.Counter(suffixes(name)[0] or "no suffix" for name in names).most_common(3)
        kinds = ", ".join(f"{count} of {suffix}" for suffix, count in common)
        others = f" (it has {kinds})" if common else ""
        raise NoText(
            f"no text was found in {folder}, which is without {missing}{others}. Choose files by --files '*.log'."
        )
    return chosen


def _total_bytes(folder: pathlib.Path, names: list[str]) -> tuple[int, int]:
    """Returns the files' total size, first without readmes and licences and then with them."""
    sizes = {name: (folder / name).stat().st_size for name in names}
    return sum(size for name, size in sizes.items() if not _ABOUT.search(name)), sum(sizes.values())


def describe_skipped(folder: pathlib.Path, read: Collection[str]) -> str | None:
    """Summarizes which files of a folder were read and which were skipped, or returns None if all were read."""
    others = collections.Counter(suffixes(name)[0] or "no suffix" for name in {*all_names(folder)} - {*read})
    if not others:
        return None
    first = ", ".join([*read][:3]) + ", ..." * (len(read) > 3)
    commonest = sorted(others.items(), key=lambda x: (-x[1], x[0]))[:5]
    kinds = ", ".join(f"{count} of {suffix}" for suffix, count in commonest)
    return f"Read {len(read)} of {len(read) + others.total()} files ({first}). Passed over: {kinds}."


def all_names(folder: pathlib.Path) -> list[str]:
    """Returns all files below a folder that are not hidden, relative to it."""
    return sorted(path.relative_to(folder).as_posix() for path in _walk_files(folder))


def filter_by_glob(names: list[str], pattern: str) -> list[str]:
    return [name for name in names if fnmatch.fnmatchcase(name.lower(), pattern.lower())]


def _walk_files(folder: pathlib.Path) -> Iterator[pathlib.Path]:
    """Yields all files that are not hidden. A folder is read once, however many links lead to it."""
    seen: set[str] = set()
    waiting = collections.deque([folder])
    while waiting:
        start = waiting.popleft()
        if start != folder and os.path.realpath(start) in seen:
            continue
        for parent, folders, files in os.walk(start, onerror=_raise_walk_error):
            seen.add(os.path.realpath(parent))
            folders[:] = sorted(name for name in folders if name[0] != "." and name not in _SKIPPED_FOLDERS)
            # The folders of runs and models have files that look like text.
            is_of_model = "config.json" in files and {"metrics.jsonl", "model.safetensors"} & {*files}
            if parent != str(folder) and is_of_model:
                folders.clear()
                continue
            # Links come last. A file that is also in a real folder then gets its name there.
            waiting += [path for name in folders if (path := pathlib.Path(parent, name)).is_symlink()]
            if "train.tokens" in files and parent != str(folder):  # An earlier call wrote this folder.
                continue
            paths = (pathlib.Path(parent, name) for name in files if name[0] != ".")
            yield from (path for path in paths if path.is_file())


def _raise_walk_error(error: OSError) -> None:
    if not str(error.filename).endswith("lost+found"):  # which every disk has, for root alone
        raise error


def detect_format(path: pathlib.Path, column: str, separator: str = "", encoding: str = "") -> Kind:
    """Returns the format of a file. Its content decides if the name does not."""
    suffix, packing = suffixes(path.name)
    if suffix in _SOURCE_CODE:
        return "text"
    with open(path, "rb") as file:
        start = file.read(64)
    if is_lfs_pointer(start):
        raise Unreadable(
            f"{path} is only the pointer that Git LFS puts in the place of a file. Run `git lfs pull` there."
        )
    if start.startswith(b"PAR1") or (suffix == PARQUET and not packing):
        return "parquet"
    if suffix == _ARROW and not packing:
        return "arrow"
    if suffix not in (*_JSON_LINES, _JSON, *TABLES) and (separator or suffix not in _VAGUE):
        return "text"
    head, complete = read_head(path, encoding)
    if suffix in (*_JSON_LINES, _JSON) or (
        head.lstrip()[:1] in ("[", "{") and _has_json_records(path, column, encoding)
    ):
        if suffix != _JSON and not complete and "\n" not in head.strip():
            return "lines" if _test_text(path, encoding, _json_records.is_long_jsonl) else "json"
        return "lines" if _json_records.is_jsonl(head, column, suffix != _JSON) else "json"
    if suffix in TABLES:
        return "table"
    if column.casefold() not in head.partition("\n")[0].casefold():
        return "text"
    table = _csv_tables.detect_layout(head, complete, column)
    if table is None or column.isdecimal() or table.rows < _MIN_ROWS:
        return "text"
    is_regular = len(table.names) > 1 and table.names_row == 1 and table.regular_rows == table.rows
    return "table" if is_regular else "text"


def is_lfs_pointer(head: bytes) -> bool:
    """Returns whether a file that begins so only stands for one that Git LFS has not fetched."""
    return head.startswith(b"version ") and b"git-lfs" in head[:64]


def read_head(path: pathlib.Path, encoding: str = "") -> tuple[str, bool]:
    """Returns the beginning of a text file, or "" if it is damaged, and whether it is the whole file."""
    data = b""
    with catch_corruption(), open_utf8(path, path.name, encoding) as (file, _):
        data = file.read(_HEAD_BYTES)
    return data.decode("utf-8", "replace"), len(data) < _HEAD_BYTES


def check_text(path: pathlib.Path) -> None:
    """Raises if a file is of a well-known kind that is not plain text, such as a PDF."""
    with catch_corruption(), _raw_files.open_decompressed(path) as (file, _):
        kind = _raw_files.binary_format(file.read(512))
        if kind:
            raise Unreadable(f"{path} is {kind}, not text. Save what is in it as text or CSV.")


def is_text_name(name: str) -> bool:
    """Returns whether a name has one of the suffixes of text files, tables, JSON, parquet or Arrow files."""
    return suffixes(name)[0] in (PARQUET, _ARROW, *_JSON_LINES, _JSON, *TABLES, *_PLAIN, *_SOURCE_CODE)


def is_records(name: str) -> bool:
    """Returns whether a name is that of JSON, a table, parquet or Arrow."""
    return is_text_name(name) and suffixes(name)[0] not in (*_PLAIN, *_SOURCE_CODE)


def is_source_code(name: str) -> bool:
    return suffixes(name)[0] in _SOURCE_CODE - _PROSE


def is_code_or_docs(name: str) -> bool:
    """Returns whether a name is that of source code or of a page of a manual, in which "test" is just a word."""
    return suffixes(name)[0] in _SOURCE_CODE


def is_auxiliary(name: str) -> bool:
    """Returns whether a file merely accompanies data: a script, readme, config or tokenizer file."""
    return is_source_code(name) or suffixes(name) == (_JSON, "") or bool(_ACCESSORY.search(name.lower()))


def _has_json_records(path: pathlib.Path, column: str, encoding: str) -> bool:
    head, complete = read_head(path, encoding)
    found = _json_records.starts_with_a_record(io.StringIO(head), column)
    if found is not None or complete:
        return bool(found)
    # The first record is long, or other columns come before the text.
    is_named = _test_text(path, encoding, lambda file: _json_records.mentions_column(file, column))
    return is_named and _test_text(path, encoding, lambda f: _json_records.starts_with_a_record(f, column))


def _as_explicit(column: str) -> str:
    """Returns a name for the same column that is not the default, and so finds no chat in its place."""
    return column.upper()


def _has_only_qa_pairs(path: pathlib.Path, column: str) -> bool:
    head, _ = read_head(path, "latin-1")
    is_named = any(f'"{name}"' in head for name in (*_chats.COLUMNS, "role", "from"))
    return not is_named and not _has_json_records(path, _as_explicit(column), "latin-1")


def _test_text(path: pathlib.Path, encoding: str, predicate: Callable[[TextIO], bool | None]) -> bool:
    """Applies a predicate to a file's text. Corruption gives False, and is reported when the documents are read."""
    answer = None
    with catch_corruption(), open_utf8(path, path.name, encoding) as (file, _):
        answer = predicate(as_text(file))
    return bool(answer)


def _has_column(path: pathlib.Path, column: str, encoding: str) -> bool:
    # The user did not choose this file, so its encoding is no reason to stop.
    return _csv_tables.detect_layout(*read_head(path, encoding or "latin-1"), column) is not None
