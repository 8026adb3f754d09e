"""Reads text from files on this machine in blocks: text, JSON, tables, parquet and Arrow, compressed or not.

A block is a few megabytes of documents that are not parsed yet, so memory use does not grow with a file. Where a block ends
depends only on where it starts, so reading can resume after any block and gives the same blocks as without a break.
"""

import contextlib
import dataclasses
import io
import itertools
import pathlib
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, BinaryIO, Literal, Protocol

from scape_gasloc.data import corpus
from scape_gasloc.text import _csv_tables, _discovery, _json_records, _raw_files, _splits
from scape_gasloc.text._columns import arrow_texts, parquet_column, parquet_rows, parquet_texts
from scape_gasloc.text._discovery import Kind, filter_by_glob, is_auxiliary, is_records, is_text_name
from scape_gasloc.text._raw_files import catch_corruption, open_decompressed, suffixes
from scape_gasloc.text._utf8 import as_text, open_utf8

Position = tuple[int, int, int]
"""The number of a file or shard, the bytes of text or the records read from it, and the lines read from it."""
START: Position = (0, 0, 0)
BLOCK_BYTES = 2**21


@dataclasses.dataclass(frozen=True)
class Block:
    """Holds consecutive unparsed documents, and the read position after them."""

    kind: Literal["lines", "records", "rows", "cells", "files", "library", "damaged", "too long"]
    name: str
    """The name of the file or data set. Whole files have their names in `data`."""
    first: int
    """The number of the first line, record or row, from 1."""
    data: Any
    """The documents, by kind. In a list of records, rows or cells, `TooLong` stands for one that was passed over.
    lines: JSON, one record on a line, as bytes, or a list of records;
    records: text with separators, as bytes;
    rows: a list of texts, with None for an empty cell;
    cells: a list of (line number, text), with None for a broken row;
    files: a list of (name, text), with None for a damaged file;
    library: as for files, but in the encoding of each file."""
    after: Position
    read: int
    """How much of the source was read up to `after`, in stored bytes or rows."""
    split: corpus.Split | None = None
    """The split that its documents go to, if the names of the files say so."""


class Source(Protocol):
    """Defines the interface of a document source."""

    total: int | None
    """The size in the unit of `Block.read`, if it is known."""

    def describe(self) -> dict[str, Any]:
        """Returns everything that is needed to find the same documents again, as plain JSON."""
        ...

    def blocks(self, position: Position = START) -> Iterator[Block]: ...


class Files:
    """Reads documents from the files below a folder, in the order of `names`.

    An empty `separator` makes each text file one document. Documents over `limit_bytes` are skipped. `encoding` applies to
    text that is not Unicode. Any `validation` files are read first, and all others are then for training.
    """

    def __init__(
        self,
        folder: pathlib.Path,
        names: Sequence[str],
        column: str,
        separator: str,
        limit_bytes: int,
        encoding: str = "",
        validation: Sequence[str] = (),
    ):
        self.folder, self.validation = folder, validation
        self.names = names = [*validation, *names]
        self.column, self.separator, self.limit_bytes = column, separator, limit_bytes
        self.encoding = encoding
        self.library = False
        """Whether these are the sources of the standard library, which `corpus.decode_source` decodes."""
        self.unread: list[str] = []
        """Files that were left out, since they are named for testing."""
        self.sizes = [(folder / name).stat().st_size for name in names]
        self.total: int | None = sum(self.sizes)
        self._before = list(itertools.accumulate(self.sizes, initial=0))
        self._kinds: dict[int, Kind] = {}
        for index, name in enumerate(names):
            if suffixes(name)[0] in (_discovery.PARQUET, *_discovery.TABLES):
                self._check_has_column(index)

    def _check_has_column(self, index: int) -> None:
        """Raises ValueError if a file has no such column. A long run would notice it only when it reaches the file."""
        path = self.folder / self.names[index]
        if self.kind(index) == "parquet":
            parquet_column(path, self.column)
        elif self.kind(index) == "table":
            self._table_layout(index)

    def kind(self, index: int) -> Kind:
        """Returns the format of a file."""
        if index not in self._kinds:
            path = self.folder / self.names[index]
            self._kinds[index] = _discovery.detect_format(path, self.column, self.separator, self.encoding)
        return self._kinds[index]

    def describe(self) -> dict[str, Any]:
        found = {"path": str(self.folder.absolute()), "files": dict(zip(self.names, self.sizes, strict=True))}
        return found | ({"validation": [*self.validation]} if self.validation else {})

    def blocks(self, position: Position = START) -> Iterator[Block]:
        for block in self._read_blocks(position):
            is_held_out = block.after <= (len(self.validation), 0, 0)
            split: corpus.Split = "validation" if is_held_out else "train"
            yield dataclasses.replace(block, split=split) if self.validation else block

    def _read_blocks(self, position: Position) -> Iterator[Block]:
        index, offset, line = position
        while index < len(self.names):
            kind, before = self.kind(index), self._before[index]
            if kind == "text" and not self.separator:
                block = self._whole_files(index, before)
                yield block
                index = block.after[0]
                continue
            read = self._delimited_blocks
            if kind in ("parquet", "arrow"):
                read = self._arrow_blocks
            elif kind in ("table", "json"):
                read = self._item_blocks
            with catch_corruption() as intact:
                for block in read(index, offset, line):
                    line = block.after[2]
                    yield dataclasses.replace(block, read=before + block.read)
            if not intact:
                end = (index + 1, 0, 0)
                yield Block("damaged", self.names[index], line + 1, b"", end, before + self.sizes[index])
            index, offset, line = index + 1, 0, 0

    def migrate_position(self, before: Position) -> Position | None:
        """Converts a legacy position in stored bytes. Returns None for arrays and tables, which that version misread."""
        index, offset, line = before
        begun = range(min(index + 1, len(self.names)))
        if any(self.kind(done) in ("json", "table", "arrow") for done in begun):
            return None
        if not offset or self.kind(index) == "parquet":
            return before
        with self._open_utf8(index) as (file, _):
            return index, _raw_files.bytes_before(file, self._record_separator(index), line), line

    def _open_utf8(self, index: int) -> contextlib.AbstractContextManager[tuple[io.BufferedReader, BinaryIO]]:
        # A line of blanks looks like an empty one, so it separates documents, too.
        blank_lines = self.kind(index) == "text" and "\n\n" in self.separator
        return open_utf8(self.folder / self.names[index], self.names[index], self.encoding, blank_lines)

    def _record_separator(self, index: int) -> bytes:
        """Returns the bytes between the records of a file."""
        return b"\n" if self.kind(index) == "lines" else self.separator.encode()

    def _whole_files(self, index: int, before: int) -> Block:
        """Returns a block of text files that are one document each."""
        files, size = [], 0
        end = len(self.validation) if index < len(self.validation) else len(self.names)
        while index < end and self.kind(index) == "text" and size < BLOCK_BYTES:
            data: bytes | None = None
            path = self.folder / self.names[index]
            with (
                catch_corruption() as intact,
                open_decompressed(path) if self.library else self._open_utf8(index) as (file, _),
            ):
                # One more byte shows whether the file is longer than the limit.
                data = file.read(self.limit_bytes + 1)
            files.append((self.names[index], data if intact else None))
            size += len(data or b"")
            before += self.sizes[index]
            index += 1
        return Block("library" if self.library else "files", "", 1, files, (index, 0, 0), before)

    def _delimited_blocks(self, index: int, offset: int, line: int) -> Iterator[Block]:
        """Yields lines of JSON, or the text between separators."""
        name, separator, lines = self.names[index], self._record_separator(index), self.kind(index) == "lines"
        with self._open_utf8(index) as (file, stored):
            _raw_files.skip(file, offset)
            for data, size in _raw_files.split_blocks(file, separator, self.limit_bytes, BLOCK_BYTES):
                offset += size
                count = 1 if data is None else data.count(separator)
                kind = "too long" if data is None else "lines" if lines else "records"
                after = (index, offset, line + count)
                yield Block(kind, name, line + 1, data, after, min(stored.tell(), self.sizes[index]))  # type: ignore[arg-type]
                line += count

    def _item_blocks(self, index: int, done: int, line: int) -> Iterator[Block]:
        """Yields records of other JSON, or the column of a table."""
        name, is_json = self.names[index], self.kind(index) == "json"
        with self._open_utf8(index) as (file, stored):
            text = as_text(file)
            if is_json:
                items: Iterator[Any] = _json_records.records(text, name, self.column, self.limit_bytes)
            elif table := self._table_layout(index):
                items = _csv_tables.cells(text, name, self._detect_quoting(index, table), self.limit_bytes)
            else:
                items = iter(())
                text.read()  # This raises an error if the file is damaged, not empty.
            kind: Literal["lines", "cells"] = "lines" if is_json else "cells"
            for data in batch_by_size(itertools.islice(items, done, None)):
                done += len(data)
                yield Block(kind, name, done - len(data) + 1, data, (index, done, done), stored.tell())

    def _table_layout(self, index: int) -> _csv_tables.Table | None:
        """Returns the layout of a table, or None if the file is empty."""
        name = self.names[index]
        head, complete = _discovery.read_head(self.folder / name, self.encoding)
        return _csv_tables.require_layout(head, complete, self.column, name) if head.strip() else None

    def _detect_quoting(self, index: int, table: _csv_tables.Table) -> _csv_tables.Table:
        # Damage is reported when the rows are read.
        with catch_corruption(), self._open_utf8(index) as (file, _):
            table = _csv_tables.fit_quoting(as_text(file), self.names[index], table, self.limit_bytes)
        return table

    def _arrow_blocks(self, index: int, done: int, line: int) -> Iterator[Block]:
        """Yields the column of text of a parquet or Arrow file."""
        path, size = self.folder / self.names[index], self.sizes[index]
        if self.kind(index) == "parquet":
            texts, total = parquet_texts(path, self.column, done, self.limit_bytes), parquet_rows(path)
        else:
            texts = arrow_texts(path, self.column, done, self.limit_bytes)
            total = 0  # Only reading the file would tell its rows.
        for rows in batch_by_size(texts):
            done += len(rows)
            read = size * done // total if total else size
            yield Block("rows", self.names[index], done - len(rows) + 1, rows, (index, done, done), read)


def stdlib(limit_bytes: int) -> Files:
    """Returns the source code of the running Python's standard library."""
    folder = pathlib.Path(sysconfig.get_path("stdlib"))
    source = Files(folder, [name for name, _ in corpus.source_files(folder)], "", "", limit_bytes)
    source.library = True
    return source


def open_local(
    path: pathlib.Path,
    column: str,
    separator: str,
    limit_bytes: int,
    pattern: str = "",
    encoding: str = "",
    by_names: bool = False,
) -> Files:
    """Opens a file, or the files below a folder that `select_files` chooses.

    `pattern` chooses the files whose names match it, such as "*.log", whatever they contain. With `by_names`, those of
    a folder that are named for validation are used as that, and those for testing are left in `Files.unread`.
    """
    if path.is_file():
        _discovery.check_text(path)
        return Files(path.parent, [path.name], column, separator, limit_bytes, encoding)
    everything = _discovery.all_names(path)
    names = filter_by_glob(everything, pattern) if pattern else [*filter(is_text_name, everything)]
    uses = _splits.infer_splits(names, is_records, _discovery.is_code_or_docs) if by_names else {}
    held_out = [x for x in names if uses.get(x, "train") != "train"]
    if not held_out:
        names = _discovery.select_files(path, column, pattern, encoding, everything)
        return Files(path, names, column, separator, limit_bytes, encoding)

    def chosen(use: _splits.Use) -> list[str]:
        among = [x for x in names if uses[x] == use]
        with contextlib.suppress(_discovery.NoText):
            return _discovery.select_files(path, column, pattern, encoding, among)
        return []

    train, any_records = chosen("train"), any(map(is_records, held_out))
    is_no_corpus = all(is_auxiliary(x) and not is_records(x) for x in train) and len(train) < 3
    if not train or (any_records and is_no_corpus):
        raise ValueError(
            f"{path} has nothing to train on, only files that are named for validation or testing, such as {held_out[0]}. "
            f"To read them all the same, add --split {_splits.ALL}."
        )
    # A corpus of books is not validated on a table that lies among them, nor records on a note.
    validation = [x for x in chosen("validation") or chosen("dev") if is_records(x) == is_records(train[0])]
    files = Files(path, train, column, separator, limit_bytes, encoding, validation)
    files.unread = [x for x in held_out if x not in validation]
    return files


def batch_by_size(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Yields texts, records, or lines with their cells, in lists of about a block's size."""
    block, size = [], 0
    try:
        for item in items:
            block.append(item)
            size += len((item[1] if isinstance(item, tuple) else item) or b"")
            if size >= BLOCK_BYTES:
                yield block
                block, size = [], 0
    except EOFError:  # The file was cut short. What could be read still counts.
        if block:
            yield block
        raise
    if block:
        yield block
