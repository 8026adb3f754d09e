"""Previews the first training document, showing which parts count in the loss."""

import itertools
from pathlib import Path

import numpy as np

from scape_gasloc._shell_commands import sanitize
from scape_gasloc.data._fast_tokenizer import with_special_tokens
from scape_gasloc.data._packing import PROMPTS, has_prompts
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import tokenizer_of

_PIECES, _TOKENS, _CHARACTERS = 8, 200, 160  # of the document, and at each end of a piece


def example(source: str) -> str:
    """Formats the first document of a source as plain text, marking the parts that count in the loss."""
    if source == "stdlib":
        return "The model learns every token of the built-in text."
    file = open_tokens(Path(source) / "train.tokens", verify=False)
    try:
        tokenizer, end = tokenizer_of(source), int(open_documents(file)[1])
    except (ValueError, ImportError, FileNotFoundError) as error:  # Training needs neither.
        return f"No example of the text can be shown: {error}"
    prompts = file.path.with_suffix(PROMPTS)
    # Plain text is a single piece, from 0 to the document's end.
    changes = open_documents(file, prompts) if has_prompts(file) else np.zeros(1, np.uint64)
    borders = [*changes[: np.searchsorted(changes, end)][: 2 * _PIECES].tolist(), end]
    # The pieces alternate, and the first has a loss.
    pieces = [(i % 2, *piece) for i, piece in enumerate(itertools.pairwise(borders)) if piece[0] < piece[1]]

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
