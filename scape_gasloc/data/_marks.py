"""What a batch says about its tokens besides their ids: the documents of a row, and the targets that count.

Token files of chats have NAME.prompts next to them, in the format of NAME.documents. Its pieces alternate: the targets of
the first count in the loss, those of the second do not, and so on.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from scape_gasloc._here import here
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import TokenFile, open_tokens

PROMPTS = ".prompts"


def has_prompts(tokens: TokenFile) -> bool:
    """Whether only some of a file's targets count. Raises ValueError if the file that says which is lost."""
    path = tokens.path.with_suffix(PROMPTS)
    if path.is_file():
        return True
    try:
        part = json.loads(path.with_name("manifest.json").read_bytes())["parts"][path.stem]
        is_lost = "answer_tokens" in part and part["blake2b"]["tokens"] == tokens.header.checksum
    except (OSError, ValueError, KeyError, TypeError):
        return False
    if is_lost:
        raise ValueError(
            f"{tokens.path} holds chats, but {path.name}, which says where their answers are, is not next to it. "
            + here("Copy that file too, or run scape-gasloc prepare again with --restart.")
        )
    return False


class Marks:
    """The marks of the files of a mixture. `end_of_text` is None if documents need not be told apart."""

    def __init__(self, files: Sequence[TokenFile], end_of_text: int | None):
        self._end_of_text = end_of_text
        self._prompts = [_index(file, PROMPTS) if has_prompts(file) else None for file in files]
        # Chat models often end each turn with the token that ends documents. Only the index knows which of them do.
        self._documents: list[NDArray[np.uint64] | None] = [None] * len(files)
        for i, file in enumerate(files if end_of_text is not None else ()):
            with contextlib.suppress(FileNotFoundError, ValueError):  # Tokens from `write_tokens` have none.
                self._documents[i] = _index(file, ".documents")

    def __call__(
        self, tokens: NDArray[np.int32], files: NDArray[np.integer], starts: NDArray[np.integer]
    ) -> dict[str, np.ndarray]:
        """Returns "weight" and "documents", where needed, for rows of `tokens` that were read at these places."""
        marks: dict[str, np.ndarray] = {}
        if any(index is not None for index in self._prompts):
            marks["weight"] = np.ones(tokens[:, 1:].shape, np.float32)
        if self._end_of_text is not None:
            marks["documents"] = np.cumsum(tokens[:, :-1] == self._end_of_text, axis=1, dtype=np.int32)
        for row, (file, start) in enumerate(
            zip(files.tolist(), starts.tolist(), strict=True) if marks else ()
        ):
            targets = np.arange(start + 1, start + tokens.shape[1], dtype=np.uint64)
            if (index := self._prompts[file]) is not None:
                marks["weight"][row] = np.searchsorted(index, targets, "right") % 2
            if (index := self._documents[file]) is not None:
                # An input belongs to the document of its target.
                before = np.searchsorted(index, np.uint64(start), "right")
                marks["documents"][row] = np.searchsorted(index, targets, "right") - before
        return marks


def _index(tokens: TokenFile, suffix: str) -> NDArray[np.uint64]:
    whole = open_tokens(tokens.path, verify=False)  # `tokens` may be its beginning alone.
    return open_documents(whole, tokens.path.with_suffix(suffix))
