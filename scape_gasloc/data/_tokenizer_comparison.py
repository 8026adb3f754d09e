"""Compares tokenizers by behaviour, since their names only show whether their files are identical."""

import collections
import itertools
import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.data._fast_tokenizer import FastTokenizer, with_special_tokens
from scape_gasloc.data._tiktoken_bpe import PROBE
from scape_gasloc.data.token_file import TokenFile
from scape_gasloc.data.tokenizer import ByteTokenizer, Tokenizer, tokenizer_of

_SAMPLE = 2000  # tokens of the vocabulary
SAMPLES, SAMPLE_TOKENS = 8, 1024  # of ready ids, that tell their tokenizer
MIN_SCORE = 0.95  # of pairs of neighbouring ids that come back
_NO_TEXT = re.compile("[\0-\x08\x0e-\x1f]")


def difference(one: Tokenizer, other: Tokenizer, *, any_end: bool = False) -> str | None:
    """Says in what two tokenizers differ, or returns None. With `any_end`, they may end documents with different tokens."""
    if one.name == other.name:
        return None
    if not isinstance(one, FastTokenizer) or not isinstance(other, FastTokenizer):
        return "they are of different kinds"
    if one.vocabulary != other.vocabulary:
        return "their vocabularies differ"
    # Normalizers and splitting can be written in many ways, so they are compared by their effect.
    words = one.decode(np.linspace(0, one.vocab_size - 1, _SAMPLE).astype(int))
    texts = PROBE, "The year 2024, Über-Café ﬁ", words
    are_cut_alike = (np.array_equal(one.encode(x), other.encode(x)) for x in texts)
    if _merges(one) != _merges(other) or not all(are_cut_alike):
        return "they cut text differently"
    if one.end_of_text != other.end_of_text and not any_end:
        ends = (x.decode([x.end_of_text], special_tokens=True) for x in (one, other))
        return f"they end documents with {' and '.join(ends)}"
    return None


def tokenizer_mismatch(tokens: TokenFile, tokenizer: Tokenizer, *, any_end: bool = False) -> str | None:
    """Describes how `tokenizer` differs from the one that made a token file, or returns None."""
    if tokens.tokenizer_name == tokenizer.name:
        return None
    maker = source_tokenizer(tokens)
    return "their names differ" if maker is None else difference(maker, tokenizer, any_end=any_end)


def are_alike(one: TokenFile, other: TokenFile) -> bool:
    """Returns whether two token files come from equivalent tokenizers."""
    if one.vocab_size != other.vocab_size:
        return False
    if one.tokenizer_name == other.tokenizer_name:
        return True
    maker = source_tokenizer(other)
    return maker is not None and tokenizer_mismatch(one, maker) is None


def source_tokenizer(tokens: TokenFile) -> Tokenizer | None:
    """Returns the tokenizer stored next to a token file, if it is the one that made the file."""
    try:
        found = tokenizer_of(tokens.path.parent) if (tokens.path.parent / "manifest.json").is_file() else None
    except ValueError, FileNotFoundError, ImportError:
        return None
    return found if found is not None and found.name == tokens.tokenizer_name else None


def _merges(tokenizer: FastTokenizer) -> list[Any]:
    """Returns a BPE model's ordered merges, or a Unigram model's scores."""
    model = tokenizer.model
    if isinstance(model["vocab"], list):
        return [round(score, 4) for _, score in model["vocab"]]
    # A merge is ["a", "b"], or "a b" in an old file.
    return [merge if isinstance(merge, str) else " ".join(merge) for merge in model.get("merges", ())]


def has_made(tokenizer: Tokenizer, samples: Sequence[NDArray[np.integer]]) -> bool:
    """Returns whether a tokenizer cuts the text of these ids as they do."""
    return round_trip(tokenizer, samples) >= MIN_SCORE


def round_trip(tokenizer: Tokenizer, samples: Sequence[NDArray[np.integer]]) -> float:
    """Returns the fraction of adjacent id pairs in `samples` that survive decoding and encoding again.

    It is near 1 for the tokenizer that made the ids.
    """
    if any(ids.min() < 0 or int(ids.max()) >= tokenizer.vocab_size for ids in samples):
        return 0.0
    document_markers = [tokenizer.end_of_text, *getattr(tokenizer, "beginning", ())]
    options = with_special_tokens(tokenizer)
    kept = total = 0
    for ids in samples:
        for document in np.split(ids, np.flatnonzero(np.isin(ids, document_markers))):
            document = document[~np.isin(document, document_markers)]
            text = tokenizer.decode(document, **options)
            # The byte tokenizer would give back any small ids, so control bytes, which no text has, count as lost.
            if isinstance(tokenizer, ByteTokenizer):
                text = _NO_TEXT.sub("", text)
            before = collections.Counter(itertools.pairwise(document.tolist()))
            after = collections.Counter(itertools.pairwise(tokenizer.encode(text).tolist()))
            kept, total = kept + (before & after).total(), total + before.total()
    return kept / total if total else 0.0
