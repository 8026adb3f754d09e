"""Finds the texts and chats in the blocks of a source: parses, repairs and filters them, and notes what it did."""

import contextlib
import dataclasses
import itertools
import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from scape_gasloc.chats.columns import COLUMNS, is_chat, last_content, qa_columns
from scape_gasloc.chats.faults import BROKEN_CHAT, LOST
from scape_gasloc.chats.turns import Chat, InvalidChat, parse_chat
from scape_gasloc.data.corpus import decode_source
from scape_gasloc.data.tokenizer import replace_surrogates
from scape_gasloc.text import _splits
from scape_gasloc.text._columns import IDS, LOSS_MASKS, PADDING, find_column, is_ids, text_column
from scape_gasloc.text._files import Kind
from scape_gasloc.text._json import JSON, find_records
from scape_gasloc.text._names import DEFAULT_COLUMN, bare_name
from scape_gasloc.text._sources import Block

EXAMPLES = 5
"""The number of places that are named for each reason. All are counted."""
TOO_LONG, IRREGULAR, DAMAGED = Kind.TOO_LONG.value, Kind.BROKEN_ROW.value, Kind.DAMAGED.value
EMPTY, NO_JSON, BINARY, NO_UTF8 = "empty", "not JSON", "binary file", "not UTF-8"
NO_TEXT, WRONG_IDS = "without text", "with ids that the tokenizer lacks"
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_CONTROLS = re.compile(r"[\x01-\x08\x0e-\x1a\x1c-\x1f]")
_WRONG_BYTE = re.compile("[\udc80-\udcff]")
_PADDING = re.compile(r"(?<!\0)\0++(?=\n|\Z)")  # Fields of a fixed width end with zeros.
REPAIRED = "repaired"
"""These documents are kept. Broken UTF-8, lone surrogates and NUL in them become U+FFFD."""
UNKNOWN = "with unknown characters"
"""These are kept too, without the characters for which the tokenizer has no token."""
HELD_OUT = "of a split that is held out"
UNREAD = "records have further columns, which are not read"
BARE = "documents are only a question or only its answer; leave out --column to read both"
SPELLED = (
    "documents have the end marker in their middle, where the model learns to spell it out and not to stop"
)
MISFIT = "samples of the token ids change when decoded and encoded again, so another --tokenizer probably made them"
WARNED = (*LOST.values(), UNREAD, BARE, SPELLED, MISFIT)
"""Documents with these notes are kept."""

Content = str | Chat | list[int]


class Document(NamedTuple):
    """Holds a text, a chat or token ids, its location, whether it was repaired, and the split that its file assigns."""

    place: str
    text: Content
    is_broken: bool = False
    use: _splits.Use | None = None


@dataclasses.dataclass
class Notes:
    """Counts the skipped and repaired documents by reason, and records where the first ones are."""

    counts: dict[str, int] = dataclasses.field(default_factory=dict)
    places: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    def add(self, reason: str, place: str) -> None:
        self.merge(Notes({reason: 1}, {reason: [place]}))

    def merge(self, later: Notes) -> None:
        for reason, places in later.places.items():
            self.counts[reason] = self.counts.get(reason, 0) + later.counts[reason]
            examples = self.places.setdefault(reason, [])
            examples += places[: EXAMPLES - len(examples)]

    def as_json(self) -> dict[str, dict[str, Any]]:
        return {key: {"count": self.counts[key], "first": self.places[key]} for key in sorted(self.counts)}


def documents(block: Block, column: str, limit: int, notes: Notes) -> Iterator[Document]:
    """Yields a block's documents, and notes those that are empty, broken, over `limit` bytes or without `column`."""
    for document in _raw_documents(block, column, limit, notes):
        place, text, is_broken, _ = document
        # Zeros that pad a line are dropped, and others are damage.
        if isinstance(text, str) and "\0" in text:
            text = _PADDING.sub("", text)
            is_broken = is_broken or "\0" in text
            text = text.replace("\0", "\ufffd")
        if not text or (isinstance(text, str) and text.isspace()):
            notes.add(EMPTY, place)
            continue
        if is_broken:
            notes.add(REPAIRED, place)
        yield document._replace(text=text)


def _is_binary(text: str) -> bool:
    """Returns whether a text has more zeros or control characters than damage or fields of a fixed width explain."""
    if "\0" not in text:
        return False
    return text.count("\0") > len(text) / 4 or len(_CONTROLS.findall(text)) > len(text) / 100


def _raw_documents(block: Block, column: str, limit: int, notes: Notes) -> Iterator[Document]:
    """Decodes and parses a block's items, and yields their documents. It notes why each of the others is left out."""
    for place, kind, value in block.items:
        if kind is Kind.PYTHON:
            text, is_broken = decode_source(value)
        else:
            # Files that were joined have byte-order marks in their middle.
            value = value.replace("\ufeff", "")
            text = replace_surrogates(value)
            is_broken = text is not value  # A valid text is returned as it is.
        if kind in (Kind.TOO_LONG, Kind.BROKEN_ROW, Kind.DAMAGED, Kind.UNREADABLE):
            notes.add(kind.value, place)
        elif len(text) * 4 > limit and len(text.encode()) > limit:  # a character has at most 4 bytes
            notes.add(TOO_LONG, place)
        elif kind is Kind.TEXT and _is_binary(text):
            notes.add(BINARY, place)
        elif is_broken and not block.repairs and (wrong := _WRONG_BYTE.search(value)):
            around = value[max(0, wrong.start() - 20) : wrong.end() + 20]
            notes.add(NO_UTF8, f"{place}: {replace_surrogates(around)!r}")
        elif kind is Kind.JSON:
            if text and not text.isspace():
                yield from _parse_json_record(text, is_broken, column, place, notes)
        elif kind is Kind.CELL:  # It may hold a chat, so it is read as a record with one unnamed column.
            yield from _extract_document(
                {"": text}, name="", is_answer=False, document=Document(place, "", is_broken), notes=notes
            )
        else:
            yield Document(place, text, is_broken)


def _parse_json_record(line: str, broken: bool, column: str, place: str, notes: Notes) -> Iterator[Document]:
    """Yields the document in the JSON record `line`, or notes why it has none. `broken` says that `line` was repaired."""
    try:
        original = JSON.decode(line.rstrip(" \t,"))  # A line that was copied from an array ends with a comma.
        record = _without_lone_surrogates(original) if _SURROGATE.search(line) else original
    except ValueError, RecursionError:
        notes.add(NO_JSON, place)
        return
    if isinstance(record, str) or is_chat(record):  # It is read as a record with one unnamed column.
        record, original, column = {"": record}, {"": original}, ""
    name = _choose_column(record, column, place, notes) if isinstance(record, dict) else None
    if name is None:
        content = f"columns {', '.join(record)}" if isinstance(record, dict) else f"a {type(record).__name__}"
        notes.add(NO_TEXT, f"{place}: got {content[:200]}")
        return
    if isinstance(record[name], str) and line.count(f'"{name}"') > 1:  # The key may occur in inner records.
        _note_inner_records(record, name, place, notes)
    document = Document(place, text="", is_broken=broken or record[name] != original.get(name))
    yield from _read_column(record, name, is_asked=column != DEFAULT_COLUMN, document=document, notes=notes)


def _without_lone_surrogates(value: Any) -> Any:
    """Returns a JSON value with U+FFFD in place of the lone surrogates that escapes have put into its strings."""
    written = json.dumps(value, ensure_ascii=False)
    repaired = replace_surrogates(written)
    return value if repaired is written else json.loads(repaired)


def _note_inner_records(record: dict[str, Any], name: str, place: str, notes: Notes) -> None:
    """Notes the records inside a record, whose own text may be only their title."""
    with contextlib.suppress(RecursionError):
        if keys := [key for key, x in record.items() if key not in COLUMNS and find_records(x, name)]:
            notes.add(UNREAD, f"{place}: the records in {keys[0][:80]!r}")


def _choose_column(record: dict[str, Any], column: str, place: str, notes: Notes) -> str | None:
    """Returns the key under which a record has its document, or None.

    That is `column` if the user has named one. By default it is "text", or else a column of chats, token ids or answers.
    """
    name = text_column(record, column)
    if column != DEFAULT_COLUMN:
        return name
    if name is None:  # The chat may be empty or broken.
        chats = [x for x in COLUMNS if x in record and isinstance(record[x], list | str | None)]
        return next(iter(chats or qa_columns(record)), None)
    has_text_column = bare_name(name) == column
    return _choose_text_or_chat(record, name, place, notes) if has_text_column else name


def _read_column(
    record: dict[str, Any], name: str, is_asked: bool, document: Document, notes: Notes
) -> Iterator[Document]:
    """Yields `document` filled with the content of the record's column `name`, and with the split that the record names.

    A column of answers is joined with its question into a chat, unless `is_asked` says that the user named it by --column.
    """
    answer_and_question = qa_columns(record)  # the names of these two columns, if it has them
    is_answer = answer_and_question[:1] == [name]
    is_whole_chat = is_answer and is_chat(record[name]) and len(record[name]) > 1  # It has the question too.
    if is_asked and name in answer_and_question and not is_whole_chat:
        notes.add(BARE, document.place)
    split = _splits.parse_split(record.get(find_column(record, _splits.COLUMN) or _splits.COLUMN))
    document = document._replace(use=split)
    if (is_asked or name == IDS) and is_ids(record[name]):
        yield document._replace(text=_unpadded_ids(record, name, document.place, notes))
    else:
        yield from _extract_document(record, name, is_answer and not is_asked, document, notes)


def _unpadded_ids(record: dict[str, Any], name: str, place: str, notes: Notes) -> list[int]:
    """Returns the token ids in a record's column `name`, without those that its attention mask marks as padding.

    Loss masks are not supported, so it notes one that would leave any of these ids out.
    """
    ids, mask = record[name], record.get(PADDING)
    if not isinstance(mask, list) or len(mask) != len(ids):
        mask = [1] * len(ids)
    ids = [*itertools.compress(ids, mask)]
    for key in (x for x in LOSS_MASKS if isinstance(record.get(x), list)):
        # Labels that repeat the ids, and a mask of ones, leave nothing out.
        if [*itertools.compress(record[key], mask)] not in (ids, [1] * len(ids)):
            notes.add(UNREAD, f"{place}: {key!r}, so the loss counts all tokens")
    return ids


def _choose_text_or_chat(record: dict[str, Any], name: str, place: str, notes: Notes) -> str:
    """Returns a record's text column `name`, or its chat column if the text is empty. Notes a chat that stays unread."""
    chat_key = next((x for x in COLUMNS if is_chat(record.get(x))), None)
    if chat_key is None:
        return name
    if not record[name]:
        return chat_key
    # A text that contains the chat's last answer is probably the same chat, rendered.
    answer = last_content(record[chat_key])
    if answer is None or answer.strip() not in str(record[name]):
        notes.add(UNREAD, f"{place}: {chat_key!r}")
    return name


def _extract_document(
    record: dict[str, Any], name: str, is_answer: bool, document: Document, notes: Notes
) -> Iterator[Document]:
    """Yields `document` filled with the text or chat in the record's column `name`, or notes why that is unusable.

    With `is_answer`, the column holds an answer, which forms a chat with the record's question.
    """
    value, is_chat_column = record[name], bare_name(name) in COLUMNS
    if isinstance(value, str):
        looks_like_chat = is_chat(value) or (is_chat_column and value.lstrip()[:2] in ("[{", "[]", "[\n"))
        is_text = name != IDS  # Token ids as a string, as in a CSV file, are no text.
    else:
        looks_like_chat = is_chat(value) or (is_chat_column and isinstance(value, list) and value != [])
        is_text = value is None or value == []  # These count as an empty text.
    if not is_answer and not looks_like_chat:
        if is_text:
            yield document._replace(text=value or "")
        else:
            notes.add(NO_TEXT, f"{document.place}: got {type(value).__name__} in {name!r}")
        return
    try:
        yield document._replace(text=parse_chat(name, record, is_answer))
    except InvalidChat as error:
        # Outside a column of chats, a string that does not parse is plain text that happens to begin like one.
        if isinstance(value, str) and not is_answer and not is_chat_column:
            yield document._replace(text=value)
        else:
            notes.add(BROKEN_CHAT, f"{document.place}: {error}")
