"""Gives `tokenizers` 0.23, which transformers needs, and 1.0 the same interface. The latter has no offsets."""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from scape_gasloc._shell_commands import import_extra
from scape_gasloc.data._windowed_encoding import WINDOW, encode_in_windows

Span = tuple[int, int]  # of characters


def import_tokenizers() -> Any:
    return import_extra("tokenizers", "data", "such tokenizers")


class Backend:
    """Runs a tokenizer.json without its padding and truncation. The strings of its special tokens are text."""

    def __init__(self, file: str):
        self.tokenizer = import_tokenizers().Tokenizer.from_str(file)
        self.is_compiled = hasattr(self.tokenizer, "compile")
        if self.is_compiled:
            self.tokenizer = self.tokenizer.compile()
            self._options = {"encode_special_tokens": True, "padding": None, "truncation": None}
        else:
            self.tokenizer.no_truncation()
            self.tokenizer.no_padding()
            self.tokenizer.encode_special_tokens = True
            self._options = {}

    def encode(self, text: str, add_special_tokens: bool = False) -> NDArray[np.uint32]:
        if len(text) > WINDOW and not self.is_compiled:  # Version 0.23 would take too much memory at once.
            windows = encode_in_windows(self.tokenizer, text)
            return np.concatenate([ids.astype(np.uint32) for ids, _, _ in windows])
        encoded = self.tokenizer.encode(text, add_special_tokens=add_special_tokens, **self._options)
        return np.array(encoded.ids, np.uint32)

    def decode(self, ids: NDArray[np.integer], special_tokens: bool = True) -> str:
        return self.tokenizer.decode(ids.tolist(), skip_special_tokens=not special_tokens)

    def encode_spans(self, text: str, spans: Iterable[Span]) -> tuple[NDArray[np.uint32], NDArray[np.bool_]]:
        """Returns the ids of a text, and for each whether it reaches into one of the spans of characters."""
        return (self._spans_by_prefixes if self.is_compiled else self._spans_by_offsets)(text, spans)

    def _spans_by_offsets(self, text: str, spans: Iterable[Span]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Returns the text's ids, and whether each token overlaps one of the character `spans`."""
        beyond_the_end = (len(text) + 1, len(text) + 1)  # so that every token has a next span
        span_starts, span_ends = np.array([*sorted(spans), beyond_the_end]).T
        ids, inside = [], []
        for window_ids, starts, ends in encode_in_windows(self.tokenizer, text):
            first_not_ended = np.searchsorted(span_ends, starts, "right")
            next_start = span_starts[first_not_ended]
            ids.append(window_ids.astype(np.uint32))
            # The second condition is for a token of blanks, whose offsets may be trimmed to an empty range.
            inside.append((ends > next_start) | (starts >= next_start))
        return np.concatenate(ids), np.concatenate(inside)

    def _spans_by_prefixes(self, text: str, spans: Iterable[Span]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Finds the spans without offsets, by encoding the text up to each of their ends."""
        ids = self.encode(text)
        inside = np.zeros(len(ids), bool)
        for start, end in spans:
            first, _ = self._count_tokens(ids, text[:start])
            _, stop = self._count_tokens(ids, text[:end])
            inside[first:stop] = True
        return ids, inside

    def _count_tokens(self, ids: NDArray[np.uint32], prefix: str) -> tuple[int, int]:
        """Returns how many of a text's tokens `ids` end within its `prefix`, and how many begin within it.

        The two differ by one if a token straddles the end of the prefix.
        """
        prefix_ids = self.encode(prefix)
        shorter = min(len(prefix_ids), len(ids))
        differences = np.flatnonzero(prefix_ids[:shorter] != ids[:shorter])
        count = int(differences[0]) if differences.size else shorter
        if count == len(prefix_ids):
            return count, count
        # The end of the prefix has other tokens when it stands alone. So go on by the lengths of the decoded texts, which
        # are both normalized.
        prefix_length = len(self.decode(prefix_ids))
        while count < len(ids) and len(self.decode(ids[: count + 1])) <= prefix_length:
            count += 1
        has_straddling_token = len(self.decode(ids[:count])) < prefix_length
        return count, count + has_straddling_token
