"""Counts the text that a tokenizer has no tokens for: it becomes the unknown token, or is dropped."""

import collections
import functools
import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.data._backend import Backend

_WORD = re.compile(r"\w+|\S")


class LostText:
    """Counts the bytes that a tokenizer cannot encode. `model` is that section of its tokenizer.json."""

    def __init__(self, backend: Backend, model: dict[str, Any]):
        self._backend = backend
        named = model.get("unk_token")
        self.unknown: int | None = backend.tokenizer.token_to_id(named) if named else model.get("unk_id")
        # A vocabulary without merges (WordPiece, WordLevel) loses whole words, and other models lose characters.
        self._loses_words = isinstance(model["vocab"], dict) and "merges" not in model
        self._is_lost = functools.lru_cache(2**16)(self._try_to_encode)

    def __call__(self, text: str, ids: NDArray[np.integer]) -> int:
        """Returns how many bytes of `text` its `ids` have lost."""
        if self.unknown is not None:
            if self.unknown not in ids:
                return 0
            # The unknown token's own string, as in WikiText, loses nothing.
            text = text.replace(self._backend.tokenizer.id_to_token(self.unknown), " ")
        parts = _WORD.findall(text) if self._loses_words else text
        if not any(map(self._is_lost, set(parts))):
            return 0
        return sum(len(x.encode()) * n for x, n in collections.Counter(parts).items() if self._is_lost(x))

    def _try_to_encode(self, part: str) -> bool:
        """Returns whether a character or word becomes the unknown token, or without one is dropped, whole or in part."""
        ids = self._backend.encode(part)
        if self.unknown is not None:
            return self.unknown in ids
        decoded = self._backend.decode(ids)
        if not part.strip():  # Blanks may be normalized away.
            return False
        is_mangled = "\ufffd" in decoded and part != "\ufffd"
        return not decoded.strip() or is_mangled
