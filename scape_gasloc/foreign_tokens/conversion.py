"""Converts another trainer's token files, block by block. Every id is kept, and a document without an end token gets one.

Documents are those of Megatron's index. Without one, they end after the tokenizer's end token, and before its first token:
llm.c's files for Llama 3 have only that.
"""

import itertools
import math
import pathlib
from collections.abc import Generator, Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from _scape_common.messages import list_names
from scape_gasloc.data._text_bytes import TextBytes
from scape_gasloc.data.corpus import SPLITS, Split
from scape_gasloc.data.token_file import token_dtype
from scape_gasloc.data.tokenizer import Tokenizer
from scape_gasloc.foreign_tokens import _tokenizer
from scape_gasloc.foreign_tokens._discovery import BinSelection, select_bins, shard_stem
from scape_gasloc.foreign_tokens.files import BinFile
from scape_gasloc.prepare._converter import Converter
from scape_gasloc.prepare._documents import Notes
from scape_gasloc.prepare._encoder import Encoded, Part
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text._sources import Block, Position

BLOCK_TOKENS = 2**20


class _Span(NamedTuple):
    """Identifies a range of tokens in one file, and the split that it goes to."""

    split: Split
    name: str
    file: BinFile
    start: int
    stop: int


def open_token_files(path: pathlib.Path, settings: Settings) -> TokenFiles | None:
    """Opens the token files that a source means, or returns None if it means text."""
    choice = select_bins(path, settings)
    return TokenFiles(choice, settings) if choice.parts else None


class TokenFiles(Converter):
    """Reads another trainer's token files as a source."""

    def __init__(self, choice: BinSelection, settings: Settings):
        self.choice, self._settings = choice, settings
        self._files = {name: file for files in choice.parts.values() for name, file in files.items()}
        self.total = sum(file.ids.count for file in self._files.values())

    def describe(self) -> dict[str, Any]:
        return {
            "path": str(self.choice.folder.absolute()),
            "format": next(iter(self._files.values())).kind,
            "files": {name: file.ids.end for name, file in self._files.items()},
        }

    def tokenizer(self) -> Tokenizer:
        settings = self._settings
        return _tokenizer.tokenizer_for(self.choice, settings.tokenizer, settings.is_for_model)

    def remarks(self, tokenizer: Tokenizer, tokens: int) -> tuple[str, ...]:
        """Returns sentences that sum up a conversion which wrote this many `tokens`."""
        train, validation = (list_names(self.choice.parts[split]) for split in SPLITS)
        validation = validation or f"the last {100 * self._settings.validation_fraction:g} % of each file"
        added = tokens - sum(span.stop - span.start for span in self._split_spans(tokenizer))
        ends = f" Documents without an end token got one, {added:,} in all." if added else ""
        summary = f"Converted {self.describe()['format']}'s token files: {train} for training, {validation} for validation."
        return *self.choice.remarks, summary + ends, *_tokenizer.remarks(self.choice, tokenizer)

    def convert_blocks(self, tokenizer: Tokenizer, position: Position) -> Generator[tuple[Block, Encoded]]:
        """Yields the converted blocks after `position`, which is a span's index and a token offset within it."""
        spans, byte_counter = self._split_spans(tokenizer), TextBytes(tokenizer)
        tokens_before = list(itertools.accumulate((span.stop - span.start for span in spans), initial=0))
        self.total = tokens_before[-1]  # With --max-text-mb this is less than the files have.
        first_span, done_in_first, _ = position
        empty_parts = dict.fromkeys(SPLITS, Part(b"", np.zeros(0, np.int64), text_bytes=0))
        for number, span in enumerate(spans[first_span:], first_span):
            skipped = done_in_first if number == first_span else 0
            for start in range(span.start + skipped, span.stop, BLOCK_TOKENS):
                stop = min(start + BLOCK_TOKENS, span.stop)
                ids = self._read_ids(span.file, start, stop, tokenizer).astype(
                    token_dtype(tokenizer.vocab_size)
                )
                ends = _document_ends(span.file, start, stop, tokenizer) - start
                if stop == span.stop and not _document_continues(span, spans[number + 1 :]):
                    ends = np.union1d(ends, [len(ids)])
                part = _to_part(ids, ends, tokenizer.end_of_text, byte_counter)
                done = stop - span.start
                block = Block(items=[], after=(number, done, 0), read=tokens_before[number] + done)
                yield block, Encoded(empty_parts | {span.split: part}, Notes())

    def _read_ids(self, file: BinFile, start: int, stop: int, tokenizer: Tokenizer) -> NDArray[np.integer]:
        ids = file.read(start, stop)
        _tokenizer.check_ids(ids, tokenizer, file, start)
        return ids

    def _split_spans(self, tokenizer: Tokenizer) -> list[_Span]:
        """Returns the ranges of tokens to convert, those for training first."""
        spans = {}
        for split in SPLITS:
            files = self.choice.parts[split]
            spans[split] = [_Span(split, name, file, 0, file.ids.count) for name, file in files.items()]
        if not spans["validation"]:
            # Without validation files, the end of each file is held out, since they may have texts of different kinds.
            cuts = [(span, self._split_point(span.file, tokenizer)) for span in spans["train"]]
            spans["train"] = [span._replace(stop=cut) for span, cut in cuts]
            spans["validation"] = [span._replace(split="validation", start=cut) for span, cut in cuts]
        share = self._fraction_to_read(tokenizer)
        if share < 1:
            spans = {split: list(_take_leading_fraction(spans[split], share)) for split in SPLITS}
        return spans["train"] + spans["validation"]

    def _split_point(self, file: BinFile, tokenizer: Tokenizer) -> int:
        """Returns where the validation split of a file begins: with a document, if one begins near enough."""
        count = file.ids.count
        if count < 2:
            raise ValueError(f"{file.path} has one token, too few to hold any out for validation. Remove it.")
        cut = min(max(1, round(count * (1 - self._settings.validation_fraction))), count - 1)
        ends = _document_ends(file, max(cut // 2, cut - BLOCK_TOKENS), cut, tokenizer)
        return int(ends[-1]) if ends.size else cut

    def _fraction_to_read(self, tokenizer: Tokenizer) -> float:
        """Returns the share of the tokens that has --max-text-mb of text, judging by the first ones."""
        if math.isinf(self._settings.max_text_mb):
            return 1.0
        ids = self._read_ids(next(iter(self._files.values())), 0, 2**16, tokenizer).astype(np.int64)
        per_token = TextBytes(tokenizer).of_targets(np.insert(ids, 0, tokenizer.end_of_text)).mean()
        total_bytes = per_token * sum(file.ids.count for file in self._files.values())
        return self._settings.max_text_mb * 1e6 / max(float(total_bytes), 1.0)


def _to_part(
    ids: NDArray[np.integer], ends: NDArray[np.int64], end_token: int, byte_counter: TextBytes
) -> Part:
    """Returns a block of ids with `end_token` added to each document that lacks it. `ends` are the offsets after them."""
    lacks_end = ids[ends - 1] != end_token
    # An inserted token shifts the end of its own document, and of all later ones.
    ids, ends = np.insert(ids, ends[lacks_end], end_token), ends + np.cumsum(lacks_end)
    # The counter takes all tokens but the first, so one is put before them.
    text_bytes = int(byte_counter.of_targets(np.insert(ids, 0, end_token)).sum())
    lengths = np.diff(ends, prepend=0)
    return Part(ids.tobytes(), lengths, text_bytes, unfinished=len(ids) - int(lengths.sum()))


def _document_ends(file: BinFile, start: int, stop: int, tokenizer: Tokenizer) -> NDArray[np.int64]:
    """Returns the positions p with start < p <= stop such that a document ends with token p - 1.

    They come from the file's index, or else from the tokenizer's end and first tokens. The file's end alone does not count.
    """
    if file.index is not None:
        return file.index.starts(start, stop)
    ids, end = file.read(start, stop + 1), tokenizer.end_of_text
    is_last = ids == end
    beginning = getattr(tokenizer, "beginning", ())
    if beginning and beginning[0] != end:  # A document also ends before the first token of the next.
        is_last[:-1] |= ids[1:] == beginning[0]
    return start + 1 + np.flatnonzero(is_last[: stop - start])


def _document_continues(span: _Span, later: list[_Span]) -> bool:
    """Returns whether a span's last document continues in the next shard, as llm.c's do."""
    reaches_end_of_file = span.stop == span.file.ids.count
    if not later or not reaches_end_of_file or span.file.index is not None:
        return False
    following = later[0]
    is_next_shard = following.split == span.split and shard_stem(following.name) == shard_stem(span.name)
    return is_next_shard and following.start == 0


def _take_leading_fraction(spans: list[_Span], share: float) -> Iterator[_Span]:
    left = math.ceil(share * sum(span.stop - span.start for span in spans))
    for span in spans:
        if left > 0:
            yield span._replace(stop=min(span.stop, span.start + left))
        left -= span.stop - span.start
