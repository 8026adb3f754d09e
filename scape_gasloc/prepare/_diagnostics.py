"""Reports which documents a preparation left out, and what the user can do about it."""

import math
import pathlib
import re
from typing import Any

from scape_gasloc._shell_commands import quote_path, sanitize
from scape_gasloc.chats import faults as chat_faults
from scape_gasloc.prepare import _documents
from scape_gasloc.prepare._documents import Notes
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.prepare._source import Source
from scape_gasloc.prepare._state import State
from scape_gasloc.text import _splits
from scape_gasloc.text._discovery import filter_by_glob, read_head
from scape_gasloc.text._files import is_common
from scape_gasloc.text._hub_source import PRESETS, HubSource
from scape_gasloc.text._names import ADVICE
from scape_gasloc.text._sources import Files

_OF_FILES = "Download the files again, rename one whose suffix is wrong, or choose others by --files '*.txt'."
OF_SETTINGS = {
    _documents.NO_UTF8: "Name the encoding, such as --encoding cp1252 for Windows in Western Europe. If only a few bytes "
    "are wrong, --encoding utf-8 replaces them.",
    _documents.NO_TEXT: "Each record must be an object with a text, a chat or a list of token ids. "
    + ADVICE.format("NAME"),
    _documents.WRONG_IDS: "Name the --tokenizer that made the ids.",
    **chat_faults.OF_SETTINGS,
}
"""The advice for faults that show a wrong setting if they are common."""
_ADVICE = {
    **OF_SETTINGS,
    **dict.fromkeys((_documents.DAMAGED, _documents.BINARY), _OF_FILES),
    **chat_faults.OF_RECORDS,
}
_FAULTS = (_documents.NO_JSON, _documents.IRREGULAR, _documents.TOO_LONG, *_ADVICE)
_MAX_FAULTS = 10_000
"""Reading stops after this many faults, if they are more than the documents."""
_MAX_LOST = 0.1
"""The largest share of the text that may be unknown, and of the documents that may lose their reasoning or tools."""
_EMPTY_LINE = r"\n\n"


class EmptySplit(ValueError):
    """All documents went to the same split."""


def describe_notes(notes: dict[str, Any]) -> str:
    """Returns the manifest's notes in words: what was left out or repaired."""
    parts = []
    for reason, note in notes.items():
        more = ", ..." if note["count"] > len(note["first"]) else ""
        parts.append(f"{note['count']} {reason} ({', '.join(note['first'])}{more})")
    return sanitize("; ".join(parts))


def warnings(notes: dict[str, Any]) -> list[str]:
    """Returns a line for each way in which documents that were kept are not what the user gave."""
    warned = ((why, note) for why, note in notes.items() if why in _documents.WARNED)
    return [sanitize(f"WARNING: {x['count']:,} {why}. For example {x['first'][0]}") for why, x in warned]


def lost_text(manifest: dict[str, Any]) -> str:
    """Returns a warning if the tokenizer has no tokens for some of the text, or else ""."""
    splits = manifest["parts"].values()
    lost, total = (sum(x.get(key, 0) for x in splits) for key in ("lost_bytes", "text_bytes"))
    if not lost:
        return ""
    is_over_one_percent = 100 * lost > total
    advice = " Use a --tokenizer that knows this script, or one of bytes." if is_over_one_percent else ""
    return (
        f"The tokenizer has no token for {lost:,} bytes of the text ({100 * lost / total:.2f} %), which became the unknown "
        f"token or were dropped.{advice}"
    )


def unused_flags(settings: Settings, source: Source, documents: float = math.inf) -> tuple[str, ...]:
    """Returns a sentence for each flag that was given and has no effect on this source.

    `documents` is the number that were read, once that is known. It shows whether --separator has split anything.
    """
    unused = {}
    if isinstance(source, Files):
        unused = _unused_for_files(settings, source, documents)
    elif isinstance(source, HubSource):
        unused = dict.fromkeys(("files", "separator", "encoding"), "it is for files on this machine")
        if settings.source in PRESETS:
            unused |= dict.fromkeys(("subset", "split"), f"{settings.source} has its own")
    return tuple(
        f"--{name.replace('_', '-')} {quote_path(str(value))} has no effect: {why}."
        for name, why in unused.items()
        if (value := getattr(settings, name)) != getattr(Settings, name)
    )


def _unused_for_files(settings: Settings, source: Files, documents: float) -> dict[str, str]:
    """Returns the settings that would have no effect on these files if they were given, each with the reason."""
    of_hub = ["subset", "revision"]
    if settings.split != _splits.ALL:  # which also applies to files
        of_hub.append("split")
    unused = dict.fromkeys(of_hub, "it is for data sets on the hub")
    if source.validation and not settings.is_for_model:
        unused["validation_fraction"] = "there are files for validation"
    if not pathlib.Path(settings.source).is_dir() and not filter_by_glob([*source.names], settings.files):
        unused["files"] = "the source is no folder"
    # Finding the formats opens every file, which is only worth it if one of these two settings is given.
    if not settings.separator and settings.column == Settings.column:
        return unused
    formats = {source.format(name) for name in source.names}
    if formats == {"text"}:
        unused["column"] = "the source was read as plain text"
    if "text" not in formats:
        unused["separator"] = "it cuts only plain text"
    elif formats == {"text"} and documents <= len(source.names) and settings.max_text_mb == math.inf:
        unused["separator"] = "there are no more documents than files"
    return unused


def has_too_many_faults(notes: Notes, documents: dict[Any, int]) -> bool:
    """Returns whether so much was left out that reading on makes no sense."""
    return _count_faults(notes) > max(_MAX_FAULTS, sum(documents.values()))


def loss_error(state: State, *, is_final: bool) -> ValueError | None:
    """Returns an error if much of the text is lost: to a wrong setting, to unknown tokens, or to the chat template.

    Until `is_final`, it returns None for the first `_MAX_FAULTS` documents, which are too few to judge.
    """
    documents, notes = sum(state.documents.values()), state.notes
    if not is_final and documents < _MAX_FAULTS:
        return None
    for why, advice in OF_SETTINGS.items():
        count = notes.counts.get(why, 0)
        if is_common(count, documents + count):
            found = describe_notes({why: notes.as_json()[why]})
            return ValueError(
                f"too many of {documents + count:,} documents cannot be read: {found}. {advice}"
            )
    lost, total = sum(state.lost_bytes.values()), sum(state.text_bytes.values())
    if lost > _MAX_LOST * total:
        return ValueError(
            f"the tokenizer has no token for {100 * lost / total:.0f} % of the text, as in "
            f"{sanitize(notes.places[_documents.UNKNOWN][0])}. Use a --tokenizer that knows this script, or one of bytes."
        )
    for why, advice in chat_faults.OF_LOSSES.items():
        count = notes.counts.get(why, 0)
        if count > _MAX_LOST * documents:
            return ValueError(
                f"{count:,} of {documents:,} {why}, such as {sanitize(notes.places[why][0])}. {advice}"
            )
    return None


def _count_faults(notes: Notes) -> int:
    return sum(notes.counts.get(reason, 0) for reason in _FAULTS)


def data_error(
    settings: Settings, source: Source, notes: Notes, documents: dict[Any, int]
) -> ValueError | None:
    """Returns an error if a split is empty or most documents were skipped, or else None."""
    total, faults, left_out = sum(documents.values()), _count_faults(notes), describe_notes(notes.as_json())
    if total == 0:
        reasons = f": {left_out}" if left_out else ""
        return ValueError(
            f"{settings.source} has no document with text{reasons}. {_advice(settings, source, notes)}"
        )
    if faults > total:
        return ValueError(
            f"most of {settings.source} cannot be read as text: {total} documents were kept and {faults} left out: "
            f"{left_out}. {_advice(settings, source, notes)}"
        )
    if all(documents.values()):
        return None
    empty = next(split for split, count in documents.items() if not count)
    if getattr(source, "validation", ()):
        return ValueError(
            f"the files for {empty} in {settings.source} have no document. Repair or remove them."
        )
    first_file = next(iter(getattr(source, "names", ())), "")
    separator = _suggest_separator(source, first_file) or _EMPTY_LINE
    direction = "larger" if documents["train"] else "smaller"
    return EmptySplit(
        f"none of the {total} documents went to the {empty} part. Use a {direction} --validation-fraction, or cut long "
        f"text files into documents by --separator '{separator}'."
    )


def _advice(settings: Settings, source: Source, notes: Notes) -> str:
    """Returns advice for the most frequent fault."""
    commonest = max(_FAULTS, key=lambda reason: notes.counts.get(reason, 0))
    if notes.counts.get(_documents.HELD_OUT, 0) > notes.counts.get(commonest, 0):
        return f"To read those too, add --split {_splits.ALL}."
    if not notes.counts.get(commonest):
        return "Check the source, --column and --files."
    place = notes.places[commonest][0]
    if commonest == _documents.TOO_LONG:
        # The place of a record is the name of its file and a number.
        separator = _suggest_separator(source, re.sub(r":\d+\Z", "", place))
        cut = f"cut the text into documents by --separator '{separator}', or " if separator else ""
        return f"To read it, {cut}use --max-document-mb above {settings.max_document_mb:g}."
    if commonest in _ADVICE:
        return _ADVICE[commonest]
    if commonest == _documents.IRREGULAR:
        return (
            f"Look at {place}: a text that contains a quote or the separator of the cells must be in quotes."
        )
    return f"Look at {place}: the file may have another format than its name says."


def _suggest_separator(source: Source, file_name: str) -> str | None:
    """Returns the --separator that cuts a long text file: empty lines, or else line ends."""
    if not isinstance(source, Files):
        return None
    if file_name not in source.names or source.format(file_name) != "text":
        return None
    head = read_head(source.folder / file_name, source.encoding)
    for separator in ("\n\n", "\n"):
        mean_piece_fits = len(head) < source.limit_bytes * head.count(separator)
        if separator != source.separator and mean_piece_fits:
            return repr(separator)[1:-1]  # with escapes, as the user would type it
    return None
