"""Defines a source that has token ids already, and so needs no encoder."""

import abc
from collections.abc import Generator, Iterator
from typing import Any

from scape_gasloc.data.tokenizer import Tokenizer
from scape_gasloc.prepare._encoder import Encoded
from scape_gasloc.text._sources import START, Block, Position


class WrongTokenizer(ValueError):
    """A file has an id that the tokenizer lacks."""


class Converter(abc.ABC):
    """Converts ids to our token files. It ends by itself, with a share for each split."""

    total: int | None
    """The tokens to read."""

    @abc.abstractmethod
    def describe(self) -> dict[str, Any]:
        """Returns everything that is needed to find the same ids again, as plain JSON."""

    @abc.abstractmethod
    def tokenizer(self) -> Tokenizer:
        """Returns the tokenizer that made the ids."""

    @abc.abstractmethod
    def convert_blocks(self, tokenizer: Tokenizer, position: Position) -> Generator[tuple[Block, Encoded]]:
        """Yields the converted blocks after `position`."""

    @abc.abstractmethod
    def remarks(self, tokenizer: Tokenizer, tokens: int) -> tuple[str, ...]:
        """Returns sentences on what was done, for the user. `tokens` were written."""

    def blocks(self, position: Position = START) -> Iterator[Block]:
        """Yields no text."""
        return iter(())
