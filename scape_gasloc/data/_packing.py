"""Packs chats into rows, and computes each row's file offset, document ids and loss mask.

Token files of chats have NAME.prompts next to them, in the format of NAME.documents. Its pieces alternate: the targets of
the first count in the loss, those of the second do not, and so on.
"""

import contextlib
import functools
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from scape_gasloc._shell_commands import here
from scape_gasloc.chats.packing import pack_into_rows
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import TokenFile, TokenHeader, open_tokens

PROMPTS = ".prompts"


def has_prompts(tokens: TokenFile) -> bool:
    """Returns whether a token file has a loss mask. Raises ValueError if it should and the mask file is missing."""
    path = tokens.path.with_suffix(PROMPTS)
    if path.is_file():
        return True
    # Without the mask, the run would silently train on the prompts too.
    if _was_prepared_with_prompts(tokens):
        raise ValueError(
            f"{tokens.path} holds chats, but {path.name}, which says where their answers are, is not next to it. "
            + here("Copy that file too, or run scape-gasloc prepare again with --restart.")
        )
    return False


def _was_prepared_with_prompts(tokens: TokenFile) -> bool:
    """Returns whether the manifest beside a token file describes these very tokens, and counts answers among them."""
    try:
        manifest = json.loads(tokens.path.with_name("manifest.json").read_bytes())
        split = manifest["parts"][tokens.path.stem]
        return "answer_tokens" in split and split["blake2b"]["tokens"] == tokens.header.checksum
    except FileNotFoundError, ValueError, KeyError, TypeError:
        # Tokens need no manifest, and it may be a foreign one.
        return False


@functools.lru_cache(maxsize=8)
def _chat_rows(path: Path, header: TokenHeader, length: int) -> NDArray[np.int64]:
    starts, prompts = (_open_index(path, suffix).astype(np.int64) for suffix in (".documents", PROMPTS))
    return pack_into_rows(starts, prompts.reshape(-1, 2), length)


class RowLayout:
    """Locates rows and builds their loss masks and document ids. If `end_of_text` is None, only chats are separated."""

    def __init__(self, files: Sequence[TokenFile], length: int, end_of_text: int | None):
        self._files, self._length, self._end_of_text = files, length, end_of_text
        self._chats = {}  # For each file of chats, the bounds of its rows and of its prompts.
        for i, file in enumerate(files):
            if has_prompts(file):
                self._chats[i] = _chat_rows(file.path, file.header, length), _open_index(file.path, PROMPTS)
        # Chat models often end each turn with the token that ends documents. Only the index knows which of them do.
        self._documents = {i: _open_index(files[i].path, ".documents") for i in self._chats}
        for i, file in enumerate(files):
            if end_of_text is not None and i not in self._chats:
                # A file from `write_tokens` has no index.
                with contextlib.suppress(FileNotFoundError, ValueError):
                    self._documents[i] = _open_index(file.path, ".documents")

    def sizes(self, *, short_rows: bool) -> list[int]:
        """Returns the number of rows in each file. With `short_rows`, a partial last row counts too."""
        sizes = []
        for i, file in enumerate(self._files):
            targets = len(file) - 1
            rows = -(-targets // self._length) if short_rows else targets // self._length
            # Chats are packed, but their file too must be long enough for one row.
            sizes.append(len(self._chats[i][0]) if i in self._chats and rows else rows)
        return sizes

    def starts(self, files: NDArray[np.integer], rows: NDArray[np.integer]) -> NDArray[np.int64]:
        """Returns the token offset of each row in its file."""
        starts = rows.astype(np.int64) * self._length
        for i, (bounds, _) in self._chats.items():
            # A row must not reach beyond its file.
            last_start = max(0, len(self._files[i]) - self._length - 1)
            starts[files == i] = np.minimum(bounds[rows[files == i], 0], last_start)
        return starts

    def __call__(
        self, tokens: NDArray[np.int32], files: NDArray[np.integer], rows: NDArray[np.integer]
    ) -> dict[str, np.ndarray]:
        """Returns a batch's loss mask ("weight") and segment ids ("documents"), each only if the data needs it.

        `tokens` is (B, L + 1). `files` and `rows` (B,) have the file of each row, and its number in that file.
        """
        extras: dict[str, np.ndarray] = {}
        if self._chats:
            extras["weight"] = np.ones(tokens[:, 1:].shape, np.float32)
            extras["documents"] = np.zeros(tokens[:, 1:].shape, np.int32)
        if self._end_of_text is not None:  # This holds for files without an index of their documents.
            extras["documents"] = np.cumsum(tokens[:, :-1] == self._end_of_text, axis=1, dtype=np.int32)
        if not extras:
            return extras
        for i, start in enumerate(self.starts(files, rows).tolist()):
            file = int(files[i])
            target_positions = np.arange(start + 1, start + tokens.shape[1], dtype=np.uint64)  # in the file
            if file in self._chats:
                extras["weight"][i] = self._loss_mask(file, rows[i], target_positions)
            if file in self._documents:
                extras["documents"][i] = self._segment_ids(file, start, target_positions)
        return extras

    def _loss_mask(self, file: int, row: int, target_positions: NDArray[np.uint64]) -> np.ndarray:
        """Returns 1 for the targets of a row of chats that are in an answer, and 0 for the others."""
        bounds, prompt_edges = self._chats[file]
        first, last = bounds[row].tolist()
        # Answers and prompts alternate.
        is_answer = np.searchsorted(prompt_edges, target_positions, "right") % 2
        # Tokens beyond the row's own bounds only fill it up, and are learned in another row.
        return is_answer * (target_positions > first) * (target_positions <= last)

    def _segment_ids(self, file: int, start: int, target_positions: NDArray[np.uint64]) -> np.ndarray:
        """Returns the document of each input token of the row that begins at `start`, counted from the row's first."""
        document_starts = self._documents[file]
        # In plain text an input counts to the document of its target, so the end-of-text token opens the next document.
        # In chats it counts to its own, since each chat begins with its own first token.
        positions = target_positions - np.uint64(1) if file in self._chats else target_positions
        first_document = np.searchsorted(document_starts, np.uint64(start), "right")
        return np.searchsorted(document_starts, positions, "right") - first_document


def _open_index(tokens: Path, suffix: str) -> NDArray[np.uint64]:
    return open_documents(open_tokens(tokens, verify=False), tokens.with_suffix(suffix))
