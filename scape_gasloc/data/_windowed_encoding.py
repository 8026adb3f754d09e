"""Encodes a long text in overlapping windows, since `tokenizers` takes some hundred bytes of memory for each byte."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

WINDOW, _OVERLAP = 2**17, 2**12  # characters


def encode_in_windows(tokenizer: Any, text: str) -> Iterator[NDArray[np.int64]]:
    """Encodes a text window by window, and yields arrays (3, n) of each token's id, first character and end.

    Tokens near the edge of a window may be wrong. So neighbouring windows overlap, and are joined in the middle of the
    overlap, provided that both have the same tokens around it.
    """

    def encode_range(start: int, end: int) -> NDArray[np.int64]:
        encoded = tokenizer.encode(text[start:end], add_special_tokens=False)
        offsets = np.array(encoded.offsets, np.int64).reshape(-1, 2).T + start
        return np.vstack([np.array(encoded.ids, np.int64), offsets])

    def between(tokens: NDArray[np.int64], start: float, end: float) -> NDArray[np.int64]:
        """Returns the tokens that begin in this range of characters."""
        return tokens[:, (start <= tokens[1]) & (tokens[1] < end)]

    start, done, end = 0, 0, WINDOW  # The window is [start, end), and all before `done` has been yielded.
    tokens = encode_range(start, end)
    while end < len(text):
        # The next window begins with this one's last token before the overlap.
        next_start = int(between(tokens, start, end - _OVERLAP)[1].max(initial=start))
        middle, margin = end - _OVERLAP // 2, _OVERLAP // 4
        following = encode_range(next_start, next_start + WINDOW)
        of_this_window, of_next_window = (
            between(x, middle - margin, middle + margin) for x in (tokens, following)
        )
        windows_agree = of_this_window.size > 0 and np.array_equal(of_this_window, of_next_window)
        gets_further = next_start + WINDOW > end + _OVERLAP
        if windows_agree and gets_further:
            yield between(tokens, done, middle)
            start, done, end, tokens = next_start, middle, next_start + WINDOW, following
        else:  # There is no safe joint here, so this window doubles.
            end += end - start
            tokens = encode_range(start, end)
    yield between(tokens, done, np.inf)
