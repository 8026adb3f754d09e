"""Reads stored files: decompresses them, and cuts them into records without holding a whole file in memory."""

import bz2
import contextlib
import gzip
import lzma
import os
import pathlib
import sys
import zlib
from collections.abc import Iterator
from typing import Any, BinaryIO

from scape_gasloc._shell_commands import install

_COMPRESSED = (".gz", ".zst", ".bz2", ".xz")
_GZIP, _ZSTD, _BZIP2, _XZ = b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ\0"
_SKIPPED_BYTES = 2**20
ROW_SLACK = 2**20
"""How much larger than the limit for a document its row may be, for quotes and other columns."""
_OTHER_KINDS = {
    b"%PDF": "a PDF",
    b"PK\x03\x04": "a zip archive or an Office document",
    b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1": "an old Office document",
    b"{\\rtf": "a document in rich text format",
    b"7z\xbc\xaf\x27\x1c": "a 7z archive",
    b"Rar!": "a rar archive",
    b"SQLite format 3": "an SQLite database",
}


class Unreadable(ValueError):
    """Reading a file needs another setting or another file. Damaged files, in contrast, are only left out."""


class TooLong(bytes):
    """Stands for a record, row or cell that was passed over for its size."""


def suffixes(name: str) -> tuple[str, str]:
    """Returns the suffix for the content of a file, and that for its compression: a.jsonl.gz -> .jsonl, .gz."""
    stem, suffix = os.path.splitext(name.lower())
    return (os.path.splitext(stem)[1], suffix) if suffix in _COMPRESSED else (suffix, "")


def binary_format(start: bytes) -> str | None:
    """Returns what a file is, from its first bytes, if it is of a well-known kind that is not plain text."""
    if start[257:262] == b"ustar":
        return "a tar archive"
    return next((kind for mark, kind in _OTHER_KINDS.items() if start.startswith(mark)), None)


def split_blocks(
    file: BinaryIO, separator: bytes, limit: int, block_bytes: int
) -> Iterator[tuple[bytes | None, int]]:
    """Yields (data, size) blocks that end at a separator. The data is None for a skipped record over `limit` bytes."""
    rest, overlap = b"", len(separator) - 1
    while data := rest + file.read(block_bytes - len(rest)):
        # A full block ends after its last separator. A shorter one is the end of the file.
        end = data.rfind(separator) + len(separator) if len(data) == block_bytes else len(data)
        if end <= overlap:  # There is no separator, so the record is longer than a block.
            end = 0
        while not end and len(data) <= limit and (more := file.read(block_bytes)):
            # The separator may begin in the data before.
            start = max(0, len(data) - overlap)
            data += more
            place = data.find(separator, start)
            end = place + len(separator) if place >= 0 else 0
        if end or len(data) <= limit:
            end = end or len(data)
            yield data[:end], end
            rest = data[end:]
            continue
        # The record is too long. Only its end is of interest, so it is not kept in memory.
        size, rest = len(data), b""
        tail = data[len(data) - overlap :]
        while more := file.read(block_bytes):
            tail += more
            size += len(more)
            if (place := tail.find(separator)) >= 0:
                rest = tail[place + len(separator) :]
                break
            tail = tail[len(tail) - overlap :]
        yield None, size - len(rest)


@contextlib.contextmanager
def open_decompressed(path: pathlib.Path) -> Iterator[tuple[BinaryIO, BinaryIO]]:
    """Yields a file's decompressed and raw streams. Magic bytes decide the codec, since suffixes can be wrong."""
    with open(path, "rb") as stored:
        start = stored.peek(8)
        if start.startswith(_GZIP):
            file: Any = gzip.GzipFile(fileobj=stored)
        elif start.startswith(_BZIP2) and start[4:8] == b"1AY&":
            file = bz2.BZ2File(stored)
        elif start.startswith(_XZ):
            file = lzma.LZMAFile(stored)
        elif start.startswith(_ZSTD):
            zstd = import_zstd()
            # `zstd --long=31` writes files with a window of 2 GB.
            file = zstd.ZstdFile(stored, options={zstd.DecompressionParameter.window_log_max: 31})
        else:
            yield stored, stored
            return
        with file:
            yield file, stored


@contextlib.contextmanager
def catch_corruption() -> Iterator[list[bool]]:
    """Catches the errors of damaged files. Gives a list that is true if there was none, and becomes empty otherwise."""
    intact = [True]
    try:
        yield intact
    except Unreadable:
        raise
    except (EOFError, zlib.error, lzma.LZMAError, OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno is not None:  # The system failed, not the file.
            raise
        intact.clear()
    except Exception as error:
        if type(error).__name__ != "ZstdError":  # The module that defines it may not be installed.
            raise
        intact.clear()


def skip(file: BinaryIO, count: int) -> None:
    """Reads past `count` bytes of a file in which seeking is slow or impossible."""
    while count and (data := file.read(min(count, _SKIPPED_BYTES))):
        count -= len(data)


def bytes_before(file: BinaryIO, separator: bytes, count: int) -> int:
    """Returns the number of bytes up to the end of the `count`th separator, or of the file."""
    size, rest = 0, b""
    while count and (more := file.read(_SKIPPED_BYTES)):
        *passed, rest = (data := rest + more).split(separator, count)
        count -= len(passed)
        size += len(data) - len(rest)
    return size if not count else size + len(rest)


def import_pyarrow() -> Any:
    try:
        import pyarrow
    except ImportError as error:
        raise _missing_package_error("parquet", "pyarrow") from error
    return pyarrow


def import_zstd() -> Any:
    try:
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd
    except ImportError as error:
        raise _missing_package_error(".zst", "backports.zstd") from error
    return zstd


def _missing_package_error(kind: str, package: str) -> ImportError:
    return ImportError(f"{kind} files need the package {package}, which is not installed: {install('data')}")
