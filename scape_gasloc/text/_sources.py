"""Reads the documents of files on this machine in blocks of a few megabytes, so that memory does not grow with a file.

Where a block ends depends only on where it starts, so reading can resume after any block and gives the same blocks.
"""

import dataclasses
import functools
import itertools
import pathlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from scape_gasloc.data.corpus import Split
from scape_gasloc.text import _columns, _discovery, _json, _tables
from scape_gasloc.text._files import (
    Damaged,
    Item,
    Kind,
    Unreadable,
    is_common,
    open_text,
    split_text,
    suffixes,
)
from scape_gasloc.text._names import ADVICE

Position = tuple[int, int, int]
"""The number of a file or shard, the documents read from it, and for a data set those read from all shards."""
START: Position = (0, 0, 0)
BLOCK_BYTES = 2**21


@dataclasses.dataclass(frozen=True)
class Block:
    """Holds consecutive unparsed documents, and the read position after them."""

    items: list[Item]
    after: Position
    read: int
    """How much of the source was read up to `after`, in stored bytes or rows."""
    split: Split | None = None
    """The split that its documents go to, if the names of the files say so."""
    repairs: bool = True
    """Whether wrong bytes are replaced. Otherwise they may be of another encoding, so their documents are left out."""


def to_blocks(
    items: Iterable[tuple[Item, Position, int]], split: Split | None = None, repairs: bool = True
) -> Iterator[Block]:
    """Groups documents into blocks of about `BLOCK_BYTES`, all with this `split` and `repairs`.

    Each of `items` is a document, the position after it, and how much of the source was read by then.
    """
    block, size = [], 0
    for item, after, read in items:
        block.append(item)
        _, _, content = item
        size += len(content) + 1  # Empty ones must fill a block too.
        if size >= BLOCK_BYTES:
            yield Block(block, after, read, split, repairs)
            block, size = [], 0
    if block:
        yield Block(block, after, read, split, repairs)


@dataclasses.dataclass
class Files:
    """Reads documents from the files below a folder, in the order of `names`.

    An empty `separator` makes each text file one document. Documents over `limit_bytes` are skipped. Any `validation`
    files are the first of `names`, and all others are then for training.
    """

    folder: pathlib.Path
    names: list[str]
    column: str
    separator: str
    limit_bytes: int
    encoding: str = ""
    validation: Sequence[str] = ()
    is_stdlib: bool = False

    def __post_init__(self) -> None:
        self.sizes = [(self.folder / name).stat().st_size for name in self.names]
        self.total: int | None = sum(self.sizes)  # in the unit of `Block.read`
        self._unreadable: dict[str, str] = {}
        # A long run would notice a missing column only when it reaches the files.
        for name in filter(_discovery.is_records, self.names):
            try:
                _discovery.require_readable(self.folder / name)
                kind = self.format(name)
                if kind == "parquet":  # This only opens it, and checks its columns.
                    _columns.read_parquet(self.folder / name, name, self.column)
                elif kind == "table":
                    self._table_header(name)
            except Unreadable as error:
                self._pass_over(name, error)

    def _pass_over(self, name: str, error: Unreadable) -> None:
        """Counts a file that cannot be read. Raises its error if there are too many, or none is left for validation."""
        self._unreadable[name] = str(error)
        count = len(self._unreadable)
        lacks_validation = bool(self.validation) and all(x in self._unreadable for x in self.validation)
        if is_common(count, len(self.names)) or lacks_validation:
            others = f" At least {count} of the {len(self.names)} files cannot be read." if count > 1 else ""
            raise Unreadable(f"{error}{others}") from None

    def _table_header(self, name: str) -> _tables.Header | None:
        """Returns a table's header, or None if the file is blank. Raises Unreadable if it lacks the column."""
        head = _discovery.read_head(self.folder / name, self.encoding)
        header = _tables.find_header(head, self.column)
        if head.strip() and not header:
            raise Unreadable(
                f"{name} has no column {self.column!r}. It begins with {head[:150]!r}. {ADVICE.format('NAME')} "
                "--column 2 is the second column of a table without names. If letters are wrong, add --encoding."
            )
        return header if head.strip() else None

    def format(self, name: str) -> _discovery.Format:
        return _discovery.detect_format(self.folder / name, self.column, self.separator, self.encoding)

    def describe(self) -> dict[str, Any]:
        """Returns everything that is needed to find the same documents again, as plain JSON."""
        found = {"path": str(self.folder.absolute()), "files": dict(zip(self.names, self.sizes, strict=True))}
        return found | ({"validation": [*self.validation]} if self.validation else {})

    def blocks(self, position: Position = START) -> Iterator[Block]:
        """Yields the blocks after `position`: those of the validation files first, and then the others."""
        held_out = len(self.validation)
        # Wrong bytes are replaced only if the encoding is certain.
        repairs = bool(self.encoding) or self.is_stdlib
        yield from to_blocks(self._read_files(0, held_out, position), split="validation", repairs=repairs)
        # Without validation files, the split of each document is left open here.
        others = self._read_files(held_out, len(self.names), position)
        yield from to_blocks(others, split="train" if held_out else None, repairs=repairs)

    def _read_files(self, start: int, end: int, position: Position) -> Iterator[tuple[Item, Position, int]]:
        """Yields (document, position after it, bytes read) for files `start` to `end`, resuming at `position`."""
        resumed_file, resumed_documents, _ = position
        start = max(start, resumed_file)
        bytes_before = sum(self.sizes[:start])
        for index in range(start, end):
            done = resumed_documents if index == resumed_file else 0
            unread = itertools.islice(self._read_file(index), done, None)
            for count, (item, read) in enumerate(unread, done + 1):
                yield item, (index, count, 0), bytes_before + read
            bytes_before += self.sizes[index]

    def _read_file(self, index: int) -> Iterator[tuple[Item, int]]:
        """Yields a file's documents, each with the stored bytes that were read by then."""
        name, size = self.names[index], self.sizes[index]
        try:
            if self.is_stdlib:
                yield (name, Kind.PYTHON, (self.folder / name).read_bytes()), size
                return
            _discovery.require_readable(self.folder / name)
            kind = self.format(name)
            if kind in ("parquet", "arrow"):
                read = _columns.read_parquet if kind == "parquet" else _columns.read_arrow
                items, rows = read(self.folder / name, name, self.column)
                # These formats show no position in the file, so the rows are taken to be equally large.
                yield from ((item, size * row // rows) for row, item in enumerate(items, 1))
            else:
                with open_text(self.folder / name, self.encoding) as (file, stored):
                    yield from ((item, stored.tell()) for item in self._read_text(file, name, kind))
        except (Damaged, RecursionError) as error:
            yield (f"{name}: {error}", Kind.DAMAGED, ""), size
        except Unreadable as error:
            self._pass_over(name, error)
            yield (str(error), Kind.UNREADABLE, ""), size

    def _read_text(self, file: Any, name: str, kind: _discovery.Format) -> Iterable[Item]:
        """Cuts an open file into documents by its format. Where that needs a look ahead, the file is opened again."""
        open_again = functools.partial(open_text, self.folder / name, self.encoding)
        if kind == "json":
            with open_again() as (start, _):
                by_lines = _json.has_record_per_line(start, is_named_so=suffixes(name).content != ".json")
            if by_lines:
                return split_text(file, name, "\n", self.limit_bytes, Kind.JSON)
            return _json.read_json(file, name, self.column)
        if kind == "table" and (header := self._table_header(name)):
            return _tables.read_table(file, open_again, name, header, self.column, self.limit_bytes)
        if self.separator:
            return split_text(file, name, self.separator, self.limit_bytes, Kind.TEXT)
        return [(name, Kind.TEXT, file.read(self.limit_bytes + 1))]  # One more shows whether it is too long.
