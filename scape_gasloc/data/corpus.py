"""Builds the built-in corpus by tokenizing the source code of Python's standard library.

It is real text that every machine has, so nothing is downloaded. Documents are the `*.py` files of the standard library,
sorted by relative path. A hash of that path decides whether a document is for validation, so the split does not depend on
order, machine or other files.
"""

import dataclasses
import hashlib
import io
import json
import logging
import os
import pathlib
import platform
import sys
import sysconfig
import tokenize
from collections.abc import Iterable, Iterator
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from scape_gasloc._files import on_disk, replace_atomically
from scape_gasloc.data._downloads import default_cache_folder
from scape_gasloc.data.token_file import TokenFile, open_tokens, write_tokens
from scape_gasloc.data.tokenizer import ByteTokenizer, Tokenizer

_log = logging.getLogger(__name__)

Split = Literal["train", "validation"]
SPLITS: tuple[Split, ...] = ("train", "validation")
VALIDATION_FRACTION = 0.05

# This is part of the cache key. Increase it whenever the same Python and tokenizer would give other tokens than before.
_FORMAT_VERSION = 1

_SKIPPED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__"})
# The installation writes these files, and puts paths of this machine into them.
_SKIPPED_PREFIXES = ("_sysconfigdata", "sitecustomize", "usercustomize")


@dataclasses.dataclass
class CorpusCounts:
    """Counts what `stdlib_documents` has read and skipped so far."""

    documents: int = 0
    characters: int = 0
    empty: int = 0
    duplicates: int = 0
    broken_encoding: int = 0


@dataclasses.dataclass(frozen=True)
class Corpus:
    """Holds the two token files of a prepared corpus, and the `CorpusCounts` of its preparation."""

    train: TokenFile
    validation: TokenFile
    counts: dict[str, int]


def split_of(relative_path: str) -> Split:
    """Returns the split to which a document belongs. It depends only on the relative path."""
    digest = hashlib.blake2b(relative_path.encode("utf-8", "surrogateescape"), digest_size=8).digest()
    return "validation" if int.from_bytes(digest, "big") < VALIDATION_FRACTION * 2**64 else "train"


def decode_source(data: bytes) -> tuple[str, bool]:
    """Returns the text of a Python source file with `\\n` line ends, and whether it had wrong bytes.

    The encoding is the declared one (PEP 263), or UTF-8 if Python does not know that. Wrong bytes become U+FFFD.
    """
    broken = False
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(data).readline)
    except SyntaxError:
        encoding, broken = "utf-8", True
    try:
        text = data.decode(encoding)
    except UnicodeError:
        text, broken = data.decode(encoding, "replace"), True
    return text.replace("\r\n", "\n").replace("\r", "\n"), broken


def stdlib_documents(
    folder: str | os.PathLike[str] | None = None, counts: CorpusCounts | None = None
) -> Iterator[tuple[str, str]]:
    """Yields (relative path, text) of the Python source files of the standard library, sorted by path.

    Empty files and exact copies of an earlier document are skipped and counted, so that no text is in both splits.

    Args:
      folder: the folder of the sources. By default, the standard library of the running Python.
      counts: is updated with each document, if given.
    """
    folder = pathlib.Path(sysconfig.get_path("stdlib") if folder is None else folder)
    counts = CorpusCounts() if counts is None else counts
    seen: set[bytes] = set()
    for relative, path in source_files(folder):
        text, broken = decode_source(path.read_bytes())
        counts.broken_encoding += broken
        if not text.strip():
            counts.empty += 1
            continue
        digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()
        if digest in seen:
            counts.duplicates += 1
            continue
        seen.add(digest)
        counts.documents += 1
        counts.characters += len(text)
        yield relative, text


def source_files(folder: pathlib.Path) -> list[tuple[str, pathlib.Path]]:
    """Returns (relative path with `/`, path) of the source files, sorted."""
    sources = []
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if name not in _SKIPPED_FOLDERS]
        for name in names:
            path = pathlib.Path(parent, name)
            # A link leads out of the library, or to a file that is read anyway.
            if name.endswith(".py") and not name.startswith(_SKIPPED_PREFIXES) and not path.is_symlink():
                sources.append((path.relative_to(folder).as_posix(), path))
    if not sources:
        raise ValueError(
            f"there is no *.py file below {folder}, from which the built-in corpus is made. This Python comes without its "
            "library's sources (zipped or stripped): use another Python, or token files of your own."
        )
    return sorted(sources)


def encode_documents(documents: Iterable[str], tokenizer: Tokenizer) -> Iterator[NDArray[np.integer]]:
    """Yields the ids of each document, ended by the tokenizer's end-of-text token."""
    for text in documents:
        ids = tokenizer.encode(text)
        yield np.append(ids, np.asarray([tokenizer.end_of_text], ids.dtype))


def prepare_stdlib(
    cache_folder: str | os.PathLike[str] | None = None,
    tokenizer: Tokenizer | None = None,
    *,
    folder: str | os.PathLike[str] | None = None,
) -> Corpus:
    """Opens the token files of the corpus. If they are missing or damaged, it makes them first.

    Several processes may do so at once: each writes its own copy of the same bytes and renames it into place, so no reader
    ever sees an incomplete file.

    Args:
      cache_folder: the folder for the token files. By default, `default_cache_folder()`.
      tokenizer: by default, the byte tokenizer.
      folder: the folder of the sources. By default, the standard library of the running Python.
    """
    tokenizer = ByteTokenizer() if tokenizer is None else tokenizer
    source = pathlib.Path(sysconfig.get_path("stdlib") if folder is None else folder)
    root = on_disk(default_cache_folder() if cache_folder is None else cache_folder, "data.cache")
    cache = root / _cache_key(source, tokenizer)
    try:
        return _open_corpus(cache)
    except FileNotFoundError:
        _log.info("preparing the standard-library corpus in %s", cache)
    except ValueError as error:
        _log.warning("preparing the corpus again, because a cached file is damaged: %s", error)

    sizes: dict[str, int] = {}
    for split in SPLITS:  # The text is small, so reading it once for each split is fast enough.
        counts = CorpusCounts()
        documents = (text for path, text in stdlib_documents(source, counts) if split_of(path) == split)
        ids = encode_documents(documents, tokenizer)
        header = write_tokens(cache / f"{split}.tokens", ids, tokenizer.vocab_size, tokenizer.name)
        sizes[f"{split}_tokens"] = header.count
    with replace_atomically(cache / "counts.json") as file:
        file.write(json.dumps(dataclasses.asdict(counts) | sizes, indent=1).encode())
    corpus = _open_corpus(cache)
    _log.info("corpus ready: %s", corpus.counts)
    return corpus


def _cache_key(source: pathlib.Path, tokenizer: Tokenizer) -> str:
    """Names a corpus's cache folder. It hashes the file list, since some distributions omit Python's test suite."""
    files = [(relative, path.stat().st_size) for relative, path in source_files(source)]
    digest = hashlib.blake2b(json.dumps(files).encode(), digest_size=4).hexdigest()
    name = "".join(c if c.isalnum() or c in "-_." else "_" for c in f"{tokenizer.name}{tokenizer.vocab_size}")
    version = f"{platform.python_implementation().lower()}{'.'.join(map(str, sys.version_info[:3]))}"
    return f"stdlib-{version}-{digest}-{name}-v{_FORMAT_VERSION}"


def _open_corpus(cache: pathlib.Path) -> Corpus:
    train, validation = (open_tokens(cache / f"{split}.tokens") for split in SPLITS)
    return Corpus(train, validation, json.loads((cache / "counts.json").read_text()))
