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
from collections.abc import Iterator
from typing import Literal

import numpy as np

from scape_gasloc._files import on_disk
from scape_gasloc.data._downloads import default_cache_folder
from scape_gasloc.data.token_file import TokenFile, open_tokens, write_tokens
from scape_gasloc.data.tokenizer import ByteTokenizer

_log = logging.getLogger(__name__)

Split = Literal["train", "validation"]
SPLITS: tuple[Split, ...] = ("train", "validation")
VALIDATION_FRACTION = 0.05

# This is part of the cache key. Increase it whenever the same Python would give other tokens than before.
_FORMAT_VERSION = 1

_SKIPPED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__"})
# The installation writes these files, and puts paths of this machine into them.
_SKIPPED_PREFIXES = ("_sysconfigdata", "sitecustomize", "usercustomize")


@dataclasses.dataclass(frozen=True)
class Corpus:
    """Holds the two token files of a prepared corpus."""

    train: TokenFile
    validation: TokenFile


def split_of(relative_path: str) -> Split:
    """Returns the split to which a document belongs. It depends only on the relative path."""
    return split_of_text(relative_path.encode("utf-8", "surrogateescape"), VALIDATION_FRACTION)


def split_of_text(text: bytes, validation_fraction: float) -> Split:
    """Assigns a document to a split by hashing its text, so that duplicates land in the same split."""
    digest = hashlib.blake2b(text, digest_size=8).digest()
    return "validation" if int.from_bytes(digest, "big") < validation_fraction * 2**64 else "train"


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


def stdlib_documents() -> Iterator[tuple[str, str]]:
    """Yields (relative path, text) of the source files of the running Python's library, sorted by path.

    Empty files and exact copies of an earlier document are skipped, so that no text is in both splits.
    """
    seen: set[bytes] = set()
    for relative, path in source_files(stdlib_folder()):
        text, _ = decode_source(path.read_bytes())
        digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()
        if text.strip() and digest not in seen:
            seen.add(digest)
            yield relative, text


def stdlib_folder() -> pathlib.Path:
    return pathlib.Path(sysconfig.get_path("stdlib"))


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


def prepare_stdlib(cache_folder: str | os.PathLike[str] | None = None) -> Corpus:
    """Opens the corpus as bytes, below `cache_folder` or the default one. Missing or damaged files are made first.

    Several processes may do so at once: each writes its own copy of the same bytes and renames it into place, so no reader
    ever sees an incomplete file.
    """
    root = on_disk(default_cache_folder() if cache_folder is None else cache_folder, "data.cache")
    cache, tokenizer = root / _cache_key(), ByteTokenizer()
    try:
        return _open_corpus(cache)
    except FileNotFoundError:
        pass  # It is made below.
    except ValueError as error:
        _log.warning("preparing the corpus again, because a cached file is damaged: %s", error)
    for split in SPLITS:  # The text is small, so reading it once for each split is fast enough.
        documents = (text for path, text in stdlib_documents() if split_of(path) == split)
        ids = (np.append(tokenizer.encode(text), [tokenizer.end_of_text]) for text in documents)
        write_tokens(cache / f"{split}.tokens", ids, tokenizer.vocab_size, tokenizer.name)
    return _open_corpus(cache)


def of_other_pythons(cache_folder: str | os.PathLike[str] | None = None) -> list[pathlib.Path]:
    """Returns the folders in the cache that hold the corpus of another Python, as an upgrade leaves them."""
    root = on_disk(default_cache_folder() if cache_folder is None else cache_folder, "data.cache")
    return sorted({*root.glob("stdlib-*")} - {root / _cache_key()})


def _cache_key() -> str:
    """Names a corpus's cache folder. It hashes the file list, since some distributions omit Python's test suite."""
    files = [(relative, path.stat().st_size) for relative, path in source_files(stdlib_folder())]
    digest = hashlib.blake2b(json.dumps(files).encode(), digest_size=4).hexdigest()
    version = f"{platform.python_implementation().lower()}{'.'.join(map(str, sys.version_info[:3]))}"
    return f"stdlib-{version}-{digest}-byte257-v{_FORMAT_VERSION}"


def _open_corpus(cache: pathlib.Path) -> Corpus:
    return Corpus(
        train=open_tokens(cache / "train.tokens"), validation=open_tokens(cache / "validation.tokens")
    )
