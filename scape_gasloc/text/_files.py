"""Opens stored files as text, and cuts text at a separator without holding a whole file in memory."""

import bz2
import contextlib
import enum
import gzip
import io
import json
import lzma
import os
import pathlib
import re
import zlib
from collections.abc import Iterator
from compression import zstd
from typing import Any, BinaryIO, NamedTuple, TextIO

CHUNK_CHARACTERS = 2**16
_BLANK_LINES = re.compile(r"\n[ \t\f\v\xa0]+(?=\n)")


class Kind(enum.Enum):
    """Says what the value of an `Item` is, or why the item was left out."""

    TEXT = "plain text"
    CELL = "a table's cell, which may hold JSON"
    JSON = "a record in JSON, which the processes that encode will parse"
    PYTHON = "the bytes of a source file that may declare its encoding"
    TOO_LONG = "too long"
    BROKEN_ROW = "broken row"
    DAMAGED = "damaged file"
    UNREADABLE = "unreadable file"


Item = tuple[str, Kind, Any]
"""A document's place for messages, such as a.jsonl:7, its kind, and its value."""


class Unreadable(ValueError):
    """Reading a file needs another setting or another file. It is left out, unless that is common in its source."""


class Damaged(Exception):
    """A file is cut short or corrupt. The rest of it is left out, and the other files are read."""


def is_common(count: int, total: int) -> bool:
    """Returns whether `count` of `total` files or records are so many that their fault must be that of the whole source."""
    is_half = total > 0 and 2 * count >= total
    return is_half or count > max(1, total / 10)


def _open_zstd(stored: BinaryIO) -> Any:
    # `zstd --long=31` writes files with a window of 2 GB.
    return zstd.open(stored, options={zstd.DecompressionParameter.window_log_max: 31})


_OPENERS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open, ".zst": _open_zstd}


class Suffixes(NamedTuple):
    content: str
    compression: str


def suffixes(name: str) -> Suffixes:
    """Returns a file's suffixes, such as .jsonl and .gz for a.jsonl.gz. A missing one is empty."""
    stem, suffix = os.path.splitext(name.lower())
    return Suffixes(os.path.splitext(stem)[1], suffix) if suffix in _OPENERS else Suffixes(suffix, "")


@contextlib.contextmanager
def open_text(path: pathlib.Path, encoding: str) -> Iterator[tuple[TextIO, BinaryIO]]:
    """Gives a file's text with `\\n` line ends, and the stored file, whose position shows the progress.

    `encoding` is that of a file without a byte-order mark, and "" is UTF-8. Wrong bytes come out as lone surrogates.
    """
    decompress = _OPENERS.get(suffixes(path.name).compression, contextlib.nullcontext)
    try:
        with open(path, "rb") as stored, decompress(stored) as data:
            marked = json.detect_encoding(data.peek(4))  # which knows the byte-order marks of any text
            codec = encoding if encoding and marked == "utf-8" else marked
            yield io.TextIOWrapper(data, codec, "surrogateescape"), stored
    except PermissionError:
        raise Unreadable(f"{path} may not be read by this user. Change its permissions.") from None
    except (EOFError, OSError, UnicodeError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
        if getattr(error, "errno", None):  # An OSError with a number is the system's.
            raise
        raise Damaged(str(error)) from error


def split_text(file: TextIO, name: str, separator: str, limit: int, kind: Kind) -> Iterator[Item]:
    """Yields the pieces of a file between separators as items of `kind`, each with its place NAME:NUMBER.

    A piece that grows beyond `limit` characters while it is read is dropped, and its item has the kind TOO_LONG.
    """
    unfinished, number = "", 0
    is_too_long = False  # whether the beginning of the unfinished piece was dropped
    # Reads grow with an unfinished piece, which is searched again after each of them.
    while chunk := file.read(max(CHUNK_CHARACTERS, len(unfinished))):
        if "\n\n" in separator:  # A line of blanks looks like an empty one, so it separates too.
            chunk = _empty_blank_lines(chunk + file.readline(CHUNK_CHARACTERS))
        *pieces, unfinished = (unfinished + chunk).split(separator)
        for piece in pieces:
            number += 1
            if is_too_long:
                yield f"{name}:{number}", Kind.TOO_LONG, ""
            else:
                yield f"{name}:{number}", kind, piece
            is_too_long = False
        if len(unfinished) > limit + len(separator):
            unfinished, is_too_long = unfinished[-len(separator) :], True  # A separator may begin there.
    if unfinished:
        yield f"{name}:{number + 1}", Kind.TOO_LONG if is_too_long else kind, unfinished


def _empty_blank_lines(lines: str) -> str:
    """Removes the blanks of lines that have nothing else. The pattern needs a line break before the first one too."""
    return _BLANK_LINES.sub("\n", f"\n{lines}")[1:]
