"""Converts the blocks of a source to token ids, in worker processes."""

import dataclasses
import multiprocessing
import os
import signal
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.chats.encoding import encode_chat
from scape_gasloc.chats.faults import NO_TEMPLATE
from scape_gasloc.chats.turns import Chat
from scape_gasloc.data._fast_tokenizer import FastTokenizer
from scape_gasloc.data._tokenizer_comparison import SAMPLE_TOKENS, SAMPLES, has_made
from scape_gasloc.data.corpus import SPLITS, Split, split_of_text
from scape_gasloc.data.token_file import token_dtype
from scape_gasloc.data.tokenizer import Tokenizer, get_tokenizer
from scape_gasloc.prepare import _documents
from scape_gasloc.prepare._documents import UNKNOWN, Content, Notes, documents
from scape_gasloc.text._sources import Block

_PIECE_CHARACTERS = 2**20


@dataclasses.dataclass
class Part:
    """Holds the tokens of consecutive documents in one split."""

    ids: bytes
    lengths: NDArray[np.int64]
    """The number of tokens in each document, including the one that ends it."""
    text_bytes: int
    prompts: NDArray[np.int64] = dataclasses.field(default_factory=lambda: np.zeros((0, 2), np.int64))
    """The first and one after the last position of each run of tokens that the loss leaves out."""
    lost_bytes: int = 0
    """The text for which the tokenizer has no tokens."""
    unfinished: int = 0
    """The tokens after the last of `lengths`. Their document ends in a later part, whose first length is then its rest."""

    @property
    def tokens(self) -> int:
        return int(self.lengths.sum()) + self.unfinished


@dataclasses.dataclass
class Encoded:
    """Holds a block's tokens by split, and the notes on its documents."""

    parts: dict[Split, Part]
    notes: Notes


class _Document(NamedTuple):
    text: str
    ids: NDArray[np.integer]
    counted: NDArray[np.bool_] | None = None
    """Of a chat: whether each id, and the end-of-text token after them, is a target."""


class Encoder:
    """Converts blocks to tokens, as each worker process does.

    A text above `long_bytes`, unless that is 0, is not put into one split: its end goes to validation. With `by_names`,
    records that name their split are held out by it.
    """

    def __init__(
        self,
        tokenizer: Tokenizer,
        column: str,
        limit_bytes: int,
        validation_fraction: float,
        first_token: bool = False,
        by_names: bool = True,
        long_bytes: int = 0,
    ):
        self.tokenizer, self._by_names = tokenizer, by_names
        self._format = column, limit_bytes
        self._validation_fraction, self._long_bytes = validation_fraction, long_bytes
        dtype = token_dtype(tokenizer.vocab_size)
        self._dtype, self._end = dtype, np.asarray([tokenizer.end_of_text], dtype).tobytes()
        first = getattr(tokenizer, "beginning", ()) if first_token else ()
        # The token that ends a document already stands before the next.
        self._first = np.asarray([id for id in first if id != tokenizer.end_of_text], dtype)

    def texts(self, block: Block, split: Split, notes: Notes) -> Iterator[str]:
        """Yields the texts of a block that belong to one split, for training a tokenizer."""
        for _, named_split, content in self._usable_documents(block, notes):
            text = "".join(content.as_prompt_and_answer()) if isinstance(content, Chat) else content
            if isinstance(text, list):  # ready ids
                continue
            if (named_split or split_of_text(text.encode(), self._validation_fraction)) == split:
                yield text

    def __call__(self, block: Block) -> Encoded:
        """Encodes a block's documents, and returns the tokens of each split with notes on what was left out."""
        notes, tokenizer = Notes(), self.tokenizer
        by_split: dict[Split, list[_Document]] = {split: [] for split in SPLITS}
        lost_bytes = dict.fromkeys(SPLITS, 0)
        for place, split, document in self._encode_documents(block, notes):
            by_split[split].append(document)
            if isinstance(tokenizer, FastTokenizer) and (
                lost := tokenizer.lost_bytes(document.text, document.ids)
            ):
                notes.add(UNKNOWN, place)
                lost_bytes[split] += lost
        return Encoded(
            {split: self._concatenate(by_split[split], lost_bytes[split]) for split in SPLITS}, notes
        )

    def _concatenate(self, encoded: list[_Document], lost_bytes: int) -> Part:
        """Joins the tokens of documents, with the end-of-text token after each."""
        ids, lengths, prompt_edges, start = [], [], [np.zeros(0, np.int64)], 0
        for document in encoded:
            if document.counted is not None:
                # The loss mask is stored as the (start, stop) positions of the runs of tokens that do not count.
                prompt_edges.append(
                    start + np.flatnonzero(np.diff(document.counted, prepend=True, append=True))
                )
            ids += [document.ids.astype(self._dtype, copy=False).tobytes(), self._end]
            lengths.append(len(document.ids) + 1)
            start += lengths[-1]
        return Part(
            ids=b"".join(ids),
            lengths=np.asarray(lengths, np.int64),
            text_bytes=sum(len(document.text.encode()) for document in encoded),
            prompts=np.concatenate(prompt_edges).reshape(-1, 2),
            lost_bytes=lost_bytes,
        )

    def _usable_documents(self, block: Block, notes: Notes) -> Iterator[tuple[str, Split | None, Content]]:
        """Yields (location, split, content) for each document that can be encoded and is not for testing, and notes the
        others.

        The split is the one that its record or file names, or None if a hash of the text is to decide.
        """
        has_template, vocab_size = getattr(self.tokenizer, "template", None), self.tokenizer.vocab_size
        for place, content, _, use in documents(block, *self._format, notes):
            # Without a template, a text that only looked like a chat is read as it was written.
            if isinstance(content, Chat) and content.written and not has_template:
                content = content.written
            if self._by_names and use == "test":
                notes.add(_documents.HELD_OUT, place)
            elif isinstance(content, Chat) and not content.is_pair and not has_template:
                notes.add(NO_TEMPLATE, place)
            elif isinstance(content, list) and (min(content) < 0 or max(content) >= vocab_size):
                notes.add(_documents.WRONG_IDS, place)
            else:
                is_held_out = self._by_names and use in ("validation", "dev")
                yield place, "validation" if is_held_out else block.split, content

    def _encode_documents(self, block: Block, notes: Notes) -> Iterator[tuple[str, Split, _Document]]:
        """Yields (location, split, tokens) for each usable document. A long text yields one part for each split."""
        fraction = self._validation_fraction
        samples: dict[str, NDArray[np.integer]] = {}  # of ready ids, to check that this tokenizer made them
        for place, named_split, content in self._usable_documents(block, notes):
            if isinstance(content, Chat):
                document = self._encode_chat(content, place, notes)
            elif isinstance(content, list):
                document = self._from_ids(content)
                if len(samples) < SAMPLES:
                    samples[place] = np.array(content[:SAMPLE_TOKENS])
            else:
                text = self._strip_eos(content, place, notes)
                if named_split is None and 0 < self._long_bytes < len(text):
                    cut = _line_before(text, int((1 - fraction) * len(text)))
                    yield place, "train", self._encode_text(text[:cut])
                    yield place, "validation", self._encode_text(text[cut:])
                    continue
                document = self._encode_text(text) if text else None
            if document:
                yield place, named_split or split_of_text(document.text.encode(), fraction), document
        if samples and not has_made(self.tokenizer, [*samples.values()]):
            notes.add(_documents.MISFIT, next(iter(samples)))

    def _from_ids(self, ids: list[int]) -> _Document:
        """Returns ready ids without their end token, which is added to every document."""
        array = np.array(ids[:-1] if ids[-1] == self.tokenizer.end_of_text else ids, self._dtype)
        return _Document(self.tokenizer.decode(array), array)

    def _strip_eos(self, text: str, place: str, notes: Notes) -> str:
        """Removes end markers from the end of a text, where the token will stand. Returns "" if nothing else is left."""
        tokenizer = self.tokenizer
        if not isinstance(tokenizer, FastTokenizer) or not tokenizer.spells_end(text):
            return text
        content = text.rstrip()
        while content.endswith(tokenizer.end):
            content = content.removesuffix(tokenizer.end)
            text = content  # Without such a marker, the text keeps its last blanks.
        if tokenizer.end in text:
            notes.add(_documents.SPELLED, f"{place}: {tokenizer.end}")
        if not text.strip():
            notes.add(_documents.EMPTY, place)
            return ""
        return text

    def _encode_text(self, text: str) -> _Document:
        # `tokenizers` takes a few hundred bytes of memory for each byte of text, and `long_bytes` admits whole books.
        pieces = _chunk_at_lines(text) if self._long_bytes else [text]
        ids = np.concatenate([*map(self.tokenizer.encode, pieces)])
        bos = self._first
        has_bos = not bos.size or np.array_equal(ids[: bos.size], bos)  # The text may spell it out.
        return _Document(text, ids if has_bos else np.concatenate([bos, ids]))

    def _encode_chat(self, chat: Chat, place: str, notes: Notes) -> _Document | None:
        """Tokenizes a chat with its loss mask, or notes why it is unusable and returns None."""
        encoded = encode_chat(
            chat, self.tokenizer, self._first, lambda why, detail: notes.add(why, place + detail)
        )
        if encoded is None:
            return None
        if names := chat.columns_missing_from(encoded.text):
            notes.add(_documents.UNREAD, f"{place}: {', '.join(map(repr, names))[:200]}")
        return _Document(*encoded)


def _line_before(text: str, position: int) -> int:
    """Returns a good place to cut a text shortly before `position`: a line's start, or else a word's, or else `position`."""
    near = max(0, position - min(2000, len(text) // 50))
    newline, blank = text.rfind("\n", near, position), text.rfind(" ", near, position)
    if newline >= 0:
        return newline + 1
    return blank if blank > 0 else position  # A word begins with the blank before it.


def _chunk_at_lines(text: str) -> Iterator[str]:
    start = 0
    while len(text) - start > _PIECE_CHARACTERS:
        end = _line_before(text, start + _PIECE_CHARACTERS)
        yield text[start:end]
        start = end
    yield text[start:]


_encoder: Encoder


def start_worker(folder: str, *settings: Any) -> None:
    """Makes the `Encoder` of a worker process, with the tokenizer in `folder`."""
    # Ctrl-C reaches all processes. Only the parent reacts to it, and then ends the workers.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    if parent is not None:

        def exit_with_parent() -> None:
            parent.join()
            os._exit(1)

        threading.Thread(target=exit_with_parent, daemon=True).start()
    global _encoder
    _encoder = Encoder(get_tokenizer(folder), *settings)


def encode(block: Block) -> tuple[Block, Encoded]:
    """Returns a block without its text, and its tokens, in a worker process."""
    return dataclasses.replace(block, items=[]), _encoder(block)
