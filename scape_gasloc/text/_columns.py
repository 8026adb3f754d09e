"""Finds the column of text in tables, JSON objects, parquet and Arrow files."""

import pathlib
import sys
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from scape_gasloc.text import _chats, _splits
from scape_gasloc.text._chats import bare_name
from scape_gasloc.text._raw_files import ROW_SLACK, TooLong, Unreadable, import_pyarrow

_ROWS = 128
"""The number of rows that are read at once, which bounds the memory."""
_BATCH_BYTES = 2**24  # Long rows are read in smaller numbers.


def find_column(names: Collection[str], column: str) -> str | None:
    """Returns the name that equals `column`, or the only name that does so without letter case and outer blanks."""
    if column in names:
        return column
    alike = [name for name in names if bare_name(name) == bare_name(column)]
    return alike[0] if len(alike) == 1 else None


def text_column(record: dict[str, Any], column: str) -> str | None:
    """Returns the key of a JSON object that has its text, or else its chat."""
    name = find_column(record, column)
    return _chats.chat_column(record, column) if name is None else name


def is_chat_column(name: str, names: Collection[str]) -> bool:
    """Returns whether a column holds chats, questions or answers, in which case the other columns matter too."""
    return bare_name(name) in _chats.COLUMNS or name in _chats.qa_columns(names)


def check_column(schema: Any, column: str, source: str) -> str:
    """Returns the name of the column of text, chats or answers in an Arrow schema. Raises ValueError if there is none."""
    texts = [field.name for field in schema if _is_text_type(field.type)]
    chats = [field.name for field in schema if _is_chat_type(field.type)]
    name = find_column(texts + chats, column)
    if name is None and column == _chats.DEFAULT_COLUMN:
        others = [x.name for x in schema if bare_name(x.name) not in _chats.COLUMNS]
        name = next(iter(_chats.chat_columns(chats) or _chats.chat_columns(texts + chats + others)), None)
    if name is None:
        # Strings in chosen are mere answers.
        likely = [*filter(_chats.may_hold_documents, [*chats, *(x for x in texts if x != "chosen")]), "NAME"]
        raise ValueError(
            f"{source} has no column of strings named {column!r}. Its columns are {', '.join(schema.names)}. "
            f"{_chats.ADVICE.format(likely[0])}"
        )
    return name


def columns_to_read(schema: Any, column: str, source: str) -> list[str]:
    """Returns the column of text and that of its split, or all that a chat may need. Raises as `check_column` does."""
    name = check_column(schema, column, source)
    others = [x for x in schema if x.name != name and "binary" not in str(x.type)]  # not pictures
    has_chats = any(_is_chat_type(x.type) and x.name in _chats.COLUMNS for x in others)
    hides_chats = column == _chats.DEFAULT_COLUMN and has_chats
    if _is_chat_type(schema.field(name).type) or is_chat_column(name, schema.names) or hides_chats:
        return [name, *(x.name for x in others)]
    return [name, *(x.name for x in others if bare_name(x.name) == _splits.COLUMN and _is_text_type(x.type))]


def _is_chat_type(kind: Any) -> bool:
    types = import_pyarrow().types
    if not (types.is_list(kind) or types.is_large_list(kind)) or not types.is_struct(kind.value_type):
        return False
    return _chats.is_message([field.name for field in kind.value_type])


def _is_text_type(kind: Any) -> bool:
    types = import_pyarrow().types
    if types.is_dictionary(kind):  # pandas calls it a category.
        kind = kind.value_type
    strings = types.is_string, types.is_large_string, types.is_string_view
    binaries = types.is_binary, types.is_large_binary, types.is_binary_view
    return any(is_kind(kind) for is_kind in (*strings, *binaries))


def iter_texts(batches: Iterable[Any], skip: int = 0, limit: int = sys.maxsize) -> Iterator[bytes | None]:
    """Yields the first column of Arrow batches after `skip` rows. Rows far over `limit` become `TooLong`, uncopied."""
    for batch in batches:
        for start in range(skip, len(batch), _ROWS):
            yield from _rows_to_bytes(batch.slice(start, _ROWS), limit + ROW_SLACK)
        skip = max(0, skip - len(batch))


def _rows_to_bytes(rows: Any, limit: int) -> Iterator[bytes | None]:
    arrow, (name, *others), texts = import_pyarrow(), rows.schema.names, rows.column(0)
    has_more = bool({*map(bare_name, others)} - {_splits.COLUMN})
    is_record = _is_chat_type(texts.type) or bare_name(name) in _chats.COLUMNS or has_more
    splits = iter(rows.column(1).to_pylist() if others and not is_record else ())
    if not is_record:
        plain = texts.dictionary_decode() if arrow.types.is_dictionary(texts.type) else texts
        rows = plain.cast(arrow.large_binary())
    for part in [rows] if rows.nbytes <= limit else (rows.slice(row, 1) for row in range(len(rows))):
        if part.nbytes > limit:
            yield TooLong()
            next(splits, None)
        elif is_record:
            for row in part.to_pylist():
                yield _chats.to_record({k: _chats.without_none(x) for k, x in row.items()})
        else:
            yield from (_splits.tag_split(x, next(splits, None)) for x in part.to_pylist())


def parquet_column(path: pathlib.Path, column: str) -> str:
    """Returns the name of the column of text in a parquet file. Raises ValueError if there is no such column."""
    arrow = import_pyarrow()
    import pyarrow.parquet

    try:
        schema = pyarrow.parquet.read_schema(path)
    except (arrow.ArrowException, OSError) as error:
        raise Unreadable(
            f"{path} must be a whole parquet file, but its end cannot be read: {error}. Download it again."
        ) from error
    return check_column(schema, column, str(path))


def parquet_rows(path: pathlib.Path) -> int:
    """Returns the number of rows in a parquet file."""
    import pyarrow.parquet

    return pyarrow.parquet.read_metadata(path).num_rows


def parquet_texts(path: pathlib.Path, column: str, skip: int, limit: int) -> Iterator[bytes | None]:
    """Yields the column of text of a parquet file as `iter_texts` does. Each page of it has to be unpacked in full."""
    import pyarrow.parquet

    parquet_column(path, column)
    columns = columns_to_read(pyarrow.parquet.read_schema(path), column, str(path))
    # Without a buffer, a row group's whole column would be read at once.
    with pyarrow.parquet.ParquetFile(path, buffer_size=ROW_SLACK, pre_buffer=False) as file:
        for number in range(file.num_row_groups):
            group = file.metadata.row_group(number)
            if skip < group.num_rows:
                chunks = map(group.column, range(group.num_columns))
                wanted = (x for x in chunks if x.path_in_schema.split(".")[0] in columns)
                size = sum(x.total_uncompressed_size for x in wanted)
                if group.num_rows == 1 and size > limit + ROW_SLACK:
                    yield TooLong()
                else:
                    rows = min(_ROWS, max(1, _BATCH_BYTES * group.num_rows // max(size, 1)))
                    batches = file.iter_batches(rows, row_groups=[number], columns=columns, use_threads=False)
                    yield from iter_texts(batches, skip, limit)
            skip = max(0, skip - group.num_rows)


def arrow_texts(path: pathlib.Path, column: str, skip: int, limit: int) -> Iterator[bytes | None]:
    """Yields the column of text of an Arrow file, such as `datasets` saves to disk, as `iter_texts` does."""
    arrow = import_pyarrow()
    with arrow.memory_map(str(path)) as file:  # Rows that are passed over are then never read.
        is_stream = file.read(6) != b"ARROW1"
        file.seek(0)
        if is_stream:
            batches = reader = arrow.ipc.open_stream(file)
        else:
            reader = arrow.ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        columns = columns_to_read(reader.schema, column, str(path))
        yield from iter_texts((batch.select(columns) for batch in batches), skip, limit)
