"""Chooses the files of a folder that make up a source, and says which format each has."""

import collections
import contextlib
import fnmatch
import os
import pathlib
import re
from collections.abc import Iterator
from typing import Literal

from scape_gasloc.text import _json, _tables
from scape_gasloc.text._columns import columns_to_read, has_documents
from scape_gasloc.text._files import Damaged, Unreadable, open_text, suffixes

Format = Literal["text", "json", "table", "parquet", "arrow"]
_PROSE = (".md", ".rst", ".tex", ".org", ".adoc")
_CODE = ".py .pyi .c .h .cc .cpp .hpp .cu .go .java .js .ts .rs .rb .sh .sql .jl .r .scala .kt .swift .lua .pl .php".split()
_FORMATS: dict[str, Format] = {
    **dict.fromkeys((".txt", ".text", *_PROSE, *_CODE), "text"),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".psv"), "table"),
    ".parquet": "parquet",
    ".arrow": "arrow",
}
_VAGUE = (".txt", ".text", "", ".dat", ".data", ".log", ".csv")  # suffixes that do not tell the format
_ACCESSORY = re.compile(r"(^|/)(readme|licen[cs]e|requirements|([^/]*[_.-])?(merges|vocab|log))\b[^/]*\Z")
_ABOUT = re.compile(r"(^|/)(readme|licen[sc]e|copying)[^/]*$", re.IGNORECASE)
_JSON_KEY = re.compile(r'"([^"\n]{1,80})"\s*:\s*["\[{]')
_OTHER_KINDS = re.compile(
    rb"(?s)%PDF-\d|PK\x03\x04|\xd0\xcf\x11|{\\rtf|\x1f\x8b|\xfd7zXZ|.\xb5/\xfd|SQLite format 3\0|.{257}ustar *\0"
)
_PARQUET = "PAR1\x15"
_HEAD_CHARACTERS = 2**16
_SKIPPED_FOLDERS = ("__pycache__", "node_modules")
_FEW_FILES = 5  # scripts and readmes, which are no corpus


def require_readable(path: pathlib.Path) -> None:
    """Raises Unreadable if a file begins with the mark of a format that is not read."""
    magic = b""
    # Damage is reported when it is read.
    with (
        contextlib.suppress(Damaged),
        open_text(path, "") as (file, _),
    ):
        magic = file.buffer.read(512)
    if is_lfs_pointer(magic):
        raise Unreadable(f"{path} is only a pointer of Git LFS. Run `git lfs pull` there.")
    if _OTHER_KINDS.match(magic):
        advice = "Unpack it, or save it as text or CSV."
        raise Unreadable(f"{path} is an archive, a PDF or an office file. {advice}")


def detect_format(path: pathlib.Path, column: str, separator: str, encoding: str) -> Format:
    """Returns a file's format by its suffix, or by its content if the suffix is vague: a .txt may hold JSON or a table."""
    suffix, head = suffixes(path.name).content, read_head(path, encoding)
    by_name = "parquet" if head.startswith(_PARQUET) else _FORMATS.get(suffix, "text")
    if suffix not in _VAGUE or by_name == "parquet" or (separator and by_name == "text"):
        return by_name  # A separator of documents is only given for plain text.
    first_json_value = _json.first_value(head, is_cut=len(head) == _HEAD_CHARACTERS)
    if columns_to_read(_json_keys(first_json_value), column):
        return "json"
    return "table" if _looks_like_table(head, column) else by_name


def _looks_like_table(head: str, column: str) -> bool:
    """Returns whether a text's first line names `column` among others, and two or more rows of that width follow."""
    header = _tables.find_header(head.partition("\n")[0], column)
    if not header or not header.lines or len(header.names) < 2:
        return False
    rows_have_width = _tables.rows_fit(head, header)
    return len(rows_have_width) > 1 and all(rows_have_width)


def is_lfs_pointer(head: bytes) -> bool:
    """Returns whether a file that begins so only stands for one that Git LFS has not fetched."""
    return head.startswith(b"version ") and b"git-lfs" in head[:64]


def read_head(path: pathlib.Path, encoding: str) -> str:
    """Returns the beginning of a text file. Damage and wrong bytes are reported later, when its documents are read."""
    with contextlib.suppress(Damaged, Unreadable), open_text(path, encoding) as (file, _):
        return file.read(_HEAD_CHARACTERS)
    return ""


def _json_keys(head: str) -> set[str]:
    return set(_JSON_KEY.findall(head) if head.lstrip().startswith(("[", "{")) else ())


def select_files(folder: pathlib.Path, names: list[str], column: str, encoding: str) -> list[str]:
    """Chooses the corpus among a folder's files `names`: those of the format that has the most bytes.

    A table or a .json counts only if it has a column of whole documents, since it may be a side file or hold settings.
    If the result is only a few scripts and readmes, files of questions and answers are preferred. If nothing is
    found at all, any .json is taken.
    """
    by_format, question_files = collections.defaultdict(list), []
    for name in filter(is_text_name, names):
        kind = _FORMATS[suffixes(name).content]
        if kind == "table" or suffixes(name) == (".json", ""):
            head = read_head(folder / name, encoding)
            header = _tables.find_header(head, column) if kind == "table" else None
            columns = columns_to_read(header.names if header else _json_keys(head), column)
            if not has_documents(columns, column):
                if columns:
                    question_files.append(name)
                continue
        by_format[kind].append(name)
    largest = max(by_format.values(), key=lambda group: _total_bytes(folder, group), default=[])
    is_corpus = len(largest) > _FEW_FILES or any(is_records(x) or not is_auxiliary(x) for x in largest)
    if is_corpus:
        return largest
    return question_files or largest or [name for name in names if suffixes(name).content == ".json"]


def _total_bytes(folder: pathlib.Path, names: list[str]) -> tuple[int, int]:
    """Returns the files' total size, first without readmes and licences and then with them."""
    sizes = {name: (folder / name).stat().st_size for name in names}
    return sum(size for name, size in sizes.items() if not _ABOUT.search(name)), sum(sizes.values())


def count_suffixes(names: list[str]) -> str:
    """Describes files by their commonest suffixes, as in "3 of .md, 1 of .json"."""
    counts = collections.Counter(sorted(suffixes(name).content or "no suffix" for name in names))
    return ", ".join(f"{count} of {suffix}" for suffix, count in counts.most_common(5))


def all_names(folder: pathlib.Path) -> list[str]:
    """Returns all files below a folder that are not hidden, relative to it."""
    return sorted(path.relative_to(folder).as_posix() for path in _walk_files(folder))


def filter_by_glob(names: list[str], pattern: str) -> list[str]:
    return [name for name in names if fnmatch.fnmatchcase(name.lower(), pattern.lower())]


def _walk_files(folder: pathlib.Path) -> Iterator[pathlib.Path]:
    """Yields the files below a folder, except hidden ones and those of subfolders with runs, models or prepared tokens.

    It follows symbolic links to folders, unless it has been there already.
    """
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
            # Links are followed last, so that a file that can also be reached without one gets that path.
            subfolders = (pathlib.Path(parent, name) for name in folders)
            waiting += [path for path in subfolders if path.is_symlink()]
            if "train.tokens" in files and parent != str(folder):  # An earlier call wrote this folder.
                continue
            paths = (pathlib.Path(parent, name) for name in files if name[0] != ".")
            yield from (path for path in paths if path.is_file())


def _raise_walk_error(error: OSError) -> None:
    if not str(error.filename).endswith("lost+found"):  # which every disk has, for root alone
        raise error


def is_text_name(name: str) -> bool:
    """Returns whether a name has one of the suffixes of text files, tables, JSON, parquet or Arrow files."""
    return suffixes(name).content in _FORMATS


def is_records(name: str) -> bool:
    """Returns whether a name is that of JSON, a table, parquet or Arrow."""
    return _FORMATS.get(suffixes(name).content, "text") != "text"


def is_code_or_docs(name: str) -> bool:
    """Returns whether a name is that of source code or of a page of a manual, in which "test" is just a word."""
    return suffixes(name).content in (*_CODE, *_PROSE)


def is_auxiliary(name: str) -> bool:
    """Returns whether a file merely accompanies data: a script, readme, config or tokenizer file."""
    is_code_or_config = suffixes(name).content in _CODE or suffixes(name) == (".json", "")
    return is_code_or_config or bool(_ACCESSORY.search(name.lower()))
