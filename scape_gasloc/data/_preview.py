"""Previews the first training document, showing which parts count in the loss."""

import itertools
from pathlib import Path
from typing import NamedTuple

import numpy as np

from scape_gasloc._shell_commands import sanitize
from scape_gasloc.data._fast_tokenizer import with_special_tokens
from scape_gasloc.data._packing import PROMPTS, has_prompts
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import TokenFile, open_tokens
from scape_gasloc.data.tokenizer import tokenizer_of

_PIECES, _TOKENS, _CHARACTERS = 8, 200, 160  # of the document, and at each end of a piece


class _Piece(NamedTuple):
    is_prompt: bool
    start: int
    stop: int


def _first_pieces(file: TokenFile, end: int) -> list[_Piece]:
    """Splits the tokens before `end` into alternating runs of learned text and prompts, at most 2 * `_PIECES`."""
    # The file of prompts lists the positions, from 0 on, at which learned text and prompts take turns.
    turns = np.zeros(1, np.uint64)
    if has_prompts(file):
        turns = open_documents(file, file.path.with_suffix(PROMPTS))
    before_end = turns[: np.searchsorted(turns, end)]
    # A piece may be empty, as the first one is in a document that begins with a prompt.
    borders = [*before_end[: 2 * _PIECES].tolist(), end]
    spans = enumerate(itertools.pairwise(borders))
    return [_Piece(i % 2 == 1, start, stop) for i, (start, stop) in spans if start < stop]


def example(source: str) -> str:
    """Formats the first document of a source as plain text, marking the parts that count in the loss."""
    if source == "stdlib":
        return "The model learns every token of the built-in text."
    file = open_tokens(Path(source) / "train.tokens", verify=False)
    try:
        tokenizer, boundaries = tokenizer_of(source), open_documents(file)
    except (ValueError, ImportError, FileNotFoundError) as error:  # Training needs neither.
        return f"No example of the text can be shown: {error}"
    pieces = _first_pieces(file, end=int(boundaries[1]))

    def text(start: int, stop: int) -> str:
        return tokenizer.decode(file.tokens[start:stop], **with_special_tokens(tokenizer))

    lines = ["The first document, as the model gets it:"]
    for is_prompt, start, stop in pieces[:_PIECES]:
        first, last = text(start, min(stop, start + _TOKENS)), text(max(start, stop - _TOKENS), stop)
        is_long = stop - start > _TOKENS or len(first) > 2 * _CHARACTERS
        shown = f"{first[:_CHARACTERS]} [...] {last[-_CHARACTERS:]}" if is_long else first
        lines.append(f"  {'no loss' if is_prompt else 'LEARNED'} | {sanitize(shown)}")
    if len(pieces) > _PIECES:
        lines.append("  [...]")
    return "\n".join(lines)
