"""Counts the text that a tokenizer has no tokens for: it becomes the unknown token, or is dropped."""

import collections
from typing import Any

import numpy as np
from numpy.typing import NDArray


class LostText:
    """Counts the bytes that a `tokenizers.Tokenizer` cannot encode. `model` is that section of its tokenizer.json."""

    def __init__(self, tokenizer: Any, model: dict[str, Any]):
        self._tokenizer = tokenizer
        named = model.get("unk_token")
        self.unknown: int | None = tokenizer.token_to_id(named) if named else model.get("unk_id")
        self._is_dropped: dict[str, bool] = {}

    def __call__(self, text: str, ids: NDArray[np.integer]) -> int:
        """Returns how many bytes of `text` its `ids` have lost."""
        if self.unknown is None:
            if not any(map(self._drops, set(text))):
                return 0
            return sum(len(x.encode()) * n for x, n in collections.Counter(text).items() if self._drops(x))
        if self.unknown not in ids:
            return 0
        # The unknown token's own string, as in WikiText, loses nothing.
        text = text.replace(self._tokenizer.id_to_token(self.unknown), " ")
        encoded = self._tokenizer.encode(text, add_special_tokens=False)
        spans = (span for id, span in zip(encoded.ids, encoded.offsets, strict=True) if id == self.unknown)
        return sum(len(text[start:end].encode()) for start, end in spans)

    def _drops(self, character: str) -> bool:
        """Returns whether a BPE without an unknown token skips the character or one of its bytes."""
        if character not in self._is_dropped:
            tokenizer, normalizer = self._tokenizer, self._tokenizer.normalizer
            text = normalizer.normalize_str(character) if normalizer else character
            split = tokenizer.pre_tokenizer.pre_tokenize_str(text) if tokenizer.pre_tokenizer else [(text, 0)]
            symbols = (symbol for word, _ in split for symbol in word)
            self._is_dropped[character] = not all(map(tokenizer.model.tokenize, symbols))
        return self._is_dropped[character]
