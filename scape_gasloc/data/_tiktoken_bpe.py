"""Encodes byte-level BPE with tiktoken, which gives the ids of `tokenizers` faster by skipping offsets and strings."""

import json
import re
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

# GPT-2's pattern with words first. No other alternative begins like a word, so only the time changes.
GPT2_PATTERN = r" ?\p{L}+|'(?:[sdmt]|ll|ve|re)| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
# The regular expressions of tokenizers and tiktoken differ in other escapes, in `$`, and in `+` after a count.
_AMBIGUOUS = re.compile(r"\\[^pPsSrnt\W]|\$|\d\}\+")
# tiktoken panics where `\s+(?!\S)` meets a million blanks.
_MAX_BLANKS = 500_000
_TOO_MANY_BLANKS = re.compile(rf"(?<!\s)\s{{{_MAX_BLANKS}}}")
PROBE = (
    "It's  DON'T we'LL\n\n\n  x=1234567;\r\n\t\tif (a!=b) { return 'é' }   \u00a0日本語、ⅷ½²  \u2028\u017f'\u017f "
    "e\u0301 \x1c\x85 \ufeff end  "
)


def byte_characters() -> dict[int, str]:
    """Returns the character that stands for each byte in the vocabulary of a byte-level tokenizer (GPT-2's table)."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    others = [byte for byte in range(256) if byte not in printable]
    return {byte: chr(byte) for byte in printable} | {byte: chr(256 + i) for i, byte in enumerate(others)}


class ByteLevelEncoder:
    """Encodes text with tiktoken, using only the normalizer of the `tokenizers.Tokenizer`.

    `pattern` splits words, `ids` lists the tokens in merge order, and `added` holds the added tokens, which tiktoken cannot
    match.
    """

    def __init__(
        self, tokenizer: Any, pattern: str, ids: dict[str, int], added: Iterable[str], dtype: np.dtype
    ):
        import tiktoken

        self._normalizer = tokenizer.normalizer
        self._added = re.compile("|".join(map(re.escape, added)) or r"(?!)")
        self._ids = np.array([*ids.values()], dtype)
        self._sizes = np.array([*map(len, ids)])
        to_bytes = {ord(character): byte for byte, character in byte_characters().items()}
        ranks = {token.translate(to_bytes).encode("latin-1"): rank for rank, token in enumerate(ids)}
        # Without a special token, tiktoken stops at each character to look for one.
        special = {"<|endoftext|>": len(ranks)}
        self._encoding = tiktoken.Encoding("", pat_str=pattern, mergeable_ranks=ranks, special_tokens=special)

    def encode(self, text: str) -> NDArray[np.unsignedinteger] | None:
        """Returns the ids, or None for a text that only `tokenizers` can encode."""
        if self._added.search(text) or (len(text) >= _MAX_BLANKS and _TOO_MANY_BLANKS.search(text)):
            return None
        if self._normalizer is not None:
            text = self._normalizer.normalize_str(text)
        ranks = self._encoding.encode_to_numpy(text, disallowed_special=())
        # tiktoken drops what the pattern does not match.
        return self._ids[ranks] if self._sizes[ranks].sum() == len(text.encode()) else None


def byte_level_encoder(tokenizer: Any, file: str, dtype: np.dtype) -> ByteLevelEncoder | None:
    """Builds a tiktoken encoder that gives the same ids as `tokenizer`, or returns None if it cannot be sure of that.

    `file` is the text of the tokenizer.json. `tokenizer` must treat special tokens as plain text.
    """
    settings = json.loads(file)
    model, pattern = settings["model"], _split_pattern(settings.get("pre_tokenizer") or {})
    # An old file may leave the model's type out.
    is_plain_bpe = model.get("type", "BPE") == "BPE" and "merges" in model and not model.get("dropout")
    if pattern is None or not is_plain_bpe:
        return None
    is_special = {token["content"]: token["special"] for token in settings.get("added_tokens") or []}
    added = [token for token in is_special if not is_special[token]]
    # The encoder looks for added tokens in the raw text, but `tokenizers` may find them only after normalizing it.
    if _AMBIGUOUS.search(pattern) or (added and settings.get("normalizer")):
        return None
    # A merge is ["a", "b"], or "a b" in an old file.
    merged = ("".join(merge).replace(" ", "") for merge in model["merges"])
    try:
        ids = {token: model["vocab"][token] for token in (*byte_characters().values(), *merged)}
        encoder = ByteLevelEncoder(tokenizer, pattern, ids, added, dtype)
    except ImportError, KeyError, ValueError:  # no tiktoken, a byte without a token, or an unknown pattern
        return None
    # With ignore_merges, `tokenizers` also finds whole words of the vocabulary that no merge leads to.
    if model.get("ignore_merges") and model["vocab"].keys() - ids.keys() - is_special.keys():
        return None
    return encoder if _merges_alike(encoder, tokenizer, ids) else None


def _merges_alike(encoder: ByteLevelEncoder, tokenizer: Any, tokens: Iterable[str]) -> bool:
    """Returns whether tiktoken merges as `tokenizer` does, and cuts a text of hard cases into the same ids."""
    # tiktoken merges any two parts that form a token, and `tokenizers` only the pairs on its list. The results are equal
    # if that list turns the text of every token into that token.
    if any(len(tokenizer.model.tokenize(token)) != 1 for token in tokens):
        return False
    probe, expected = encoder.encode(PROBE), tokenizer.encode(PROBE, add_special_tokens=False).ids
    return probe is not None and probe.tolist() == expected


def _split_pattern(pre_tokenizer: dict[str, Any]) -> str | None:
    """Returns the pattern by which a pre-tokenizer splits, or None if it also does something else."""
    steps = pre_tokenizer.get("pretokenizers", [pre_tokenizer])
    last = steps[-1]
    if last.get("type") != "ByteLevel" or last["add_prefix_space"]:
        return None
    last_splits = last.get("use_regex", True)
    if len(steps) == 1:  # as in GPT-2
        return GPT2_PATTERN if last_splits else None
    # Llama 3 splits by a pattern of its own first, and keeps each match as a piece.
    first = steps[0]
    if len(steps) != 2 or first["type"] != "Split" or last_splits:
        return None
    keeps_matches = first["behavior"] == "Isolated" and not first["invert"]
    return first["pattern"].get("Regex") if keeps_matches else None
