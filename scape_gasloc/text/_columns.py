"""Chooses the columns that hold a document, and reads them from parquet and Arrow."""

import json
import pathlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from scape_gasloc._shell_commands import import_extra
from scape_gasloc.chats import columns as chats
from scape_gasloc.text import _splits
from scape_gasloc.text._files import Damaged, Item, Kind, Unreadable
from scape_gasloc.text._names import ADVICE, DEFAULT_COLUMN, METADATA, bare_name, without_none

BATCH_ROWS = 64
IDS = "input_ids"
"""Where token ids are looked for, in a record that has neither text nor a chat."""
PADDING, LOSS_MASKS = "attention_mask", ("labels", "loss_mask", "completion_mask", "assistant_masks")


def is_ids(value: Any) -> bool:
    """Returns whether a value is a list of integers."""
    return isinstance(value, list) and {*map(type, value)} == {int}


def find_column(names: Collection[str], column: str) -> str | None:
    """Returns the name that equals `column`, or the only name that does so without letter case and outer blanks."""
    if column in names:
        return column
    alike = [name for name in names if bare_name(name) == bare_name(column)]
    return alike[0] if len(alike) == 1 else None


def text_column(record: dict[str, Any], column: str) -> str | None:
    """Returns the key of a JSON object that has its text, or else its chat, or else its token ids."""
    name = find_column(record, column)
    if name is not None:
        return name
    return chats.chat_column(record, column) or _ids_column(record, column)


def _ids_column(names: Collection[str], column: str) -> str | None:
    return IDS if IDS in names and column == DEFAULT_COLUMN else None


def columns_to_read(names: Collection[str], column: str) -> list[str]:
    """Returns those of a table's column `names` that are needed to read its documents, or [] if it has none.

    `column` is the one that the user asked for, by default "text". A table of chats is read whole. Of any other table,
    the column with the text or token ids comes first, and then those that say how to use it.
    """
    chat_columns, text_name = chats.chat_columns(names), find_column(names, column)
    defaults_to_chat = text_name is None and column == DEFAULT_COLUMN and bool(chat_columns)
    if text_name in chat_columns or defaults_to_chat:
        return list(names)
    main_name = _ids_column(names, column) if text_name is None else text_name
    if main_name is None:
        return []
    related = [_splits.COLUMN, *chats.EXTRAS, *chats.COLUMNS]
    if main_name != DEFAULT_COLUMN:  # It may hold token ids, which come with masks.
        related += [PADDING, *LOSS_MASKS]
    return [main_name, *(x for x in names if x != main_name and bare_name(x) in related)]


def has_documents(columns: Collection[str], column: str) -> bool:
    """Returns whether one of the columns has whole documents, rather than only questions or answers."""
    return any(find_column(columns, x) for x in (column, *chats.COLUMNS))


def is_record(value: Any, column: str) -> bool:
    """Returns whether a JSON value is an object with one document."""
    name = text_column(value, column) if isinstance(value, dict) else None
    if name is None:
        return False
    return chats.is_chat(value[name]) or is_ids(value[name]) or not isinstance(value[name], dict | list)


def to_json(record: Any) -> str:
    return json.dumps(record, default=_to_text, ensure_ascii=False)


def _to_text(value: Any) -> str:
    return value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else str(value)


def row_item(place: str, row: dict[str, Any]) -> Item:
    """Converts a table's row to an item: its text if it has only one plain cell, and otherwise a JSON record.

    `place` names the row in messages.
    """
    (name, value), *other_cells = row.items()
    # Chats and token ids are recognized by the column's name, which only a record keeps.
    needs_name = bare_name(name) in (*chats.COLUMNS, IDS)
    if not other_cells and isinstance(value, str | bytes | None) and not needs_name:
        return place, Kind.CELL, _to_text(value or "")
    # A list of ids has no None, and is too long to search for one.
    record = {key: x if is_ids(x) else without_none(x) for key, x in row.items()}
    return place, Kind.JSON, to_json(record)


def require_columns(schema: Any, column: str, source: str) -> list[str]:
    """Returns the columns to read of an Arrow schema. Raises ValueError if it has no such column."""
    # Other binary columns hold pictures and the like.
    names = [x.name for x in schema if "binary" not in str(x.type) or find_column([x.name], column)]
    if columns := columns_to_read(names, column):
        return columns
    texts = (x.name for x in schema if "string" in str(x.type) and not METADATA.fullmatch(bare_name(x.name)))
    raise Unreadable(
        f"{source} has no column {column!r}. Its columns are {', '.join(schema.names)}. "
        + ADVICE.format(next(texts, "NAME"))
    )


def batch_items(batches: Iterable[Any], name: str, rows_before: int = 0) -> Iterator[Item]:
    """Yields a document for each row of Arrow batches."""
    parts = (x.slice(start, BATCH_ROWS) for x in batches for start in range(0, len(x), BATCH_ROWS))
    for number, row in enumerate((row for part in parts for row in part.to_pylist()), rows_before + 1):
        yield row_item(f"{name}:{number}", row)


def read_parquet(path: pathlib.Path, name: str, column: str) -> tuple[Iterator[Item], int]:
    """Returns the documents of a parquet file, and their number. Raises ValueError at once if it lacks the column."""
    parquet = import_extra("pyarrow.parquet", "data", "parquet files")
    try:  # Without a buffer, a row group's whole column would be read at once.
        file = parquet.ParquetFile(path, buffer_size=2**20, pre_buffer=False)
    except (ValueError, OSError) as error:
        raise Unreadable(f"{path} must be a whole parquet file: {error} Download it again.") from error
    columns = require_columns(file.schema_arrow, column, str(path))
    batches = file.iter_batches(BATCH_ROWS, columns=columns, use_threads=False)
    return _until_damaged(batch_items(batches, name)), file.metadata.num_rows


def read_arrow(path: pathlib.Path, name: str, column: str) -> tuple[Iterator[Item], int]:
    """Returns the documents of an Arrow file or stream, such as `datasets` saves to disk, and their number."""
    arrow = import_extra("pyarrow", "data", "Arrow files")
    file = arrow.memory_map(str(path))
    try:
        reader = arrow.ipc.open_file if file.read_at(6, 0) == b"ARROW1" else arrow.ipc.open_stream
        table = reader(file).read_all()  # which only maps it
    except (ValueError, OSError) as error:
        raise Unreadable(f"{path} must be a whole Arrow file: {error}. Download it again.") from error
    batches = table.select(require_columns(table.schema, column, str(path))).to_batches()
    return _until_damaged(batch_items(batches, name)), len(table)


def _until_damaged(items: Iterator[Item]) -> Iterator[Item]:
    """Yields the items, and turns Arrow's errors about the file's content into `Damaged`."""
    try:
        yield from items
    except (ValueError, OSError) as error:
        if getattr(error, "errno", None):  # An OSError with a number is the system's.
            raise error from None
        raise Damaged(str(error)) from None
