"""Counts the UTF-8 bytes that tokens represent, the denominator of bits per byte."""

import re
from collections.abc import Iterable, Mapping

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.data._fast_tokenizer import FastTokenizer, with_special_tokens
from scape_gasloc.data.tokenizer import ByteTokenizer, Tokenizer

_ONE_BYTE = re.compile("<0x[0-9A-Fa-f]{2}>")


class TextBytes:
    """Counts token by token, so that it does not matter where rows cut the text. Tokens around a document count nothing."""

    def __init__(self, tokenizer: Tokenizer):
        self._tokenizer = tokenizer
        self._borders = [tokenizer.end_of_text, *getattr(tokenizer, "beginning", ())]
        self._spelled = {id: token for token, id in getattr(tokenizer, "vocabulary", {}).items()}
        # The bytes of each token, or -1 until it is measured. Row 0 is for inside a document, and row 1 for its first
        # token, before which some tokenizers add a blank.
        self._sizes = np.full((2, tokenizer.vocab_size), 1 if isinstance(tokenizer, ByteTokenizer) else -1)
        self._sizes[:, self._borders] = 0
        if isinstance(tokenizer, FastTokenizer) and tokenizer.unknown is not None:
            # What it stands for is lost, and its own string is no text.
            self._sizes[:, tokenizer.unknown] = 0

    def of_targets(self, tokens: NDArray[np.integer]) -> NDArray[np.int64]:
        """Returns the bytes of each target of rows (..., L + 1)."""
        targets = tokens[..., 1:]
        unmeasured = np.unique(targets[self._sizes[0, targets] < 0])
        for id in unmeasured.tolist():
            self._sizes[:, id] = self._measure_token_bytes(id)
        begins_document = np.isin(tokens[..., :-1], self._borders)
        return self._sizes[begins_document.astype(int), targets]

    def of_batches(self, batches: Iterable[Mapping[str, np.ndarray]]) -> float:
        """Returns the bytes of all targets, each with its weight."""
        return sum(float(np.sum(self.of_targets(batch["tokens"]) * batch["weight"])) for batch in batches)

    def _measure_token_bytes(self, id: int) -> tuple[int, int]:
        """Returns the bytes of a token inside a document, and at its beginning."""
        options = with_special_tokens(self._tokenizer)
        once, twice = (self._tokenizer.decode([id] * count, **options) for count in (1, 2))
        token = self._spelled.get(id, "\ufffd")
        if "\ufffd" in once and "\ufffd" not in token:  # The token is only a part of a character.
            # It is spelled <0xAB> for one byte, or in byte-level BPE with one character for each byte.
            size = 1 if _ONE_BYTE.fullmatch(token) else len(token)
            return size, size
        # Decoding may strip a blank at the start of a text, so only the second copy has its size inside a document.
        return len(twice.encode()) - len(once.encode()), len(once.encode())
