"""Tokenizes a run's text source into the cache, once and with automatic settings."""

import contextlib
import dataclasses
import hashlib
import os
import pathlib
import re
from collections.abc import Collection
from typing import Any, ClassVar

from scape_gasloc._files import on_disk, place
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc.data._downloads import PREPARED_FOLDER, default_cache_folder, lock_folder
from scape_gasloc.data.corpus import SPLITS
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.prepare._diagnostics import EmptySplit
from scape_gasloc.prepare._output_folder import MANIFEST, WORK, previous_request
from scape_gasloc.prepare._prepare import Show, prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text._discovery import all_names

_REVISION = 3  # of the tokenization, so that a new run reuses no tokens from an older one
_FRACTIONS = (0.05, 0.2, 0.5)  # for validation; few documents need the larger ones
_VALIDATION_BYTES = 1e7  # more is of no use
_LONG_SHARE, _LONG_BYTES = 0.02, 2000  # of a document whose end is held out
_ONE_PROCESS_BYTES = 2e7  # more would take longer to start than to encode this


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Settings(Settings):
    """Extends the settings to split a few long documents, such as one book, for validation."""

    is_for_model: ClassVar[bool] = True

    long_bytes: int

    @property
    def for_encoder(self) -> tuple[Any, ...]:
        return *super().for_encoder, self.long_bytes


def is_text(source: str) -> bool:
    """Returns whether a source is a local path without finished or unfinished token files."""
    path = place(source)
    if not isinstance(path, pathlib.Path) or not path.exists() or path.suffix == ".tokens":
        return False
    return not any((path / name).exists() for name in (WORK, *(f"{split}.tokens" for split in SPLITS)))


def tokenize_cached(
    source: str, tokenizer: str, cache: str, show: Show, model: str, known: Collection[str] = ()
) -> tuple[pathlib.Path, dict[str, Any]]:
    """Tokenizes a text source unless it is cached, and returns the token folder and its manifest.

    The folder's name has a digest of the text and the tokenizer, so it is equal on all hosts, and a changed text gets a new
    one. A resumed run passes its folders as `known`, and keeps one that has this digest, even from an older version.
    `model` is what errors call the tokenizer.
    """
    root = on_disk(cache or default_cache_folder(), "data.cache") / PREPARED_FOLDER
    digest, size = _fingerprint(source, tokenizer)
    name = re.sub(r"[^\w.-]", "_", pathlib.Path(source).absolute().name)[:40]
    stem = f"{name}-{digest}"
    known_names = (pathlib.PurePath(x).name for x in known)
    out = root / next((x for x in known_names if x.startswith(stem)), f"{stem}-{_REVISION}")
    root.mkdir(parents=True, exist_ok=True)
    settings = _Settings(
        source=source,
        out=out,
        tokenizer=tokenizer,
        first_token=True,
        max_document_mb=1024,
        workers=1 if 0 < size < _ONE_PROCESS_BYTES else 0,  # 0 takes all cores
        long_bytes=max(_LONG_BYTES, int(_LONG_SHARE * size)) if size else 0,
    )
    with lock_folder(root):
        try:
            is_cached = (out / MANIFEST).exists()
            manifest = previous_request(out) if is_cached else _prepare_splits(settings, size, show)
        except (ValueError, ImportError, RuntimeError) as error:
            command = f"scape-gasloc prepare --source {quote_path(source)} --tokenizer {quote_path(model)} --first-token"
            raise ValueError(
                f"{error}\nFor other settings, prepare the text first, and give the result as --data.source:\n"
                f"    {here(command)} --out data/{name}-tokens"
            ) from error
    assert manifest is not None
    return out, manifest


def _fingerprint(source: str, tokenizer: str) -> tuple[str, int]:
    """Returns a digest of a tokenizer and a source's files, and the bytes of these. stdlib counts as having none."""
    loaded = get_tokenizer(tokenizer)
    template = getattr(loaded, "template", None)
    tokenizer_identity = loaded.name, getattr(loaded, "beginning", ()), template.source if template else None
    digest, size = hashlib.blake2b(repr(tokenizer_identity).encode(), digest_size=6), 0
    if source == "stdlib":
        return digest.hexdigest(), 0
    path = pathlib.Path(source)
    for name in all_names(path) if path.is_dir() else [""]:  # "" is the path itself
        with open(path / name, "rb") as file:
            digest.update(os.fsencode(name) + hashlib.file_digest(file, "blake2b").digest())
            size += file.tell()
    return digest.hexdigest(), size


def _prepare_splits(settings: _Settings, size: int, show: Show) -> dict[str, Any] | None:
    """Prepares `size` bytes of text with ever larger validation fractions, until neither split is empty."""
    first = min(_FRACTIONS[0], _VALIDATION_BYTES / max(size, 1))
    for fraction in (first, *_FRACTIONS[1:]):
        with contextlib.suppress(EmptySplit):
            return prepare(dataclasses.replace(settings, validation_fraction=fraction), show)
    raise ValueError(
        f"{settings.source} is too little to train and validate on. Give some pages of text, or ten chats."
    )
