"""Reads text files of any encoding as UTF-8 with `\\n` line ends. All text files are read this way.

Unicode is recognized by a byte order mark or by its bytes. Other encodings (Windows code pages, Latin-1, Shift-JIS) cannot
be distinguished with certainty, so reading such text is an error until the user names its encoding. The error suggests some.
"""

import codecs
import contextlib
import io
import itertools
import pathlib
import re
import tokenize
import unicodedata
from collections.abc import Iterator
from typing import Any, BinaryIO, TextIO

from scape_gasloc.text._raw_files import Unreadable, open_decompressed

_CHUNK_BYTES = 2**18
_MARK = codecs.BOM_UTF8
_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # before that of UTF-16, which begins it
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_WIDE, _WIDE_BYTES = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"), 4096
_RARE = frozenset({"Cc", "Cn", "Co", "Cs"})  # controls, and characters that are unassigned or private
_CONTROLS = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
_JAPANESE_ESCAPES = (b"\x1b$B", b"\x1b$@")
# At the end of a chunk, these may be the beginning of a line end or a byte order mark, or the end of the file.
_UNFINISHED = re.compile(rb"(?:\r|\x1a|\xef\xbb?)\Z")
_BLANK_LINES = re.compile(rb"\n(?:[ \t\f\v]|\xc2\xa0)+(?=\n)")
_UNFINISHED_LINE = re.compile(rb"\n(?:[ \t\f\v]|\xc2\xa0?){0,99}\Z")
# These bytes remain of a UTF-8 character that was cut in two.
_CUT_CHARACTERS = re.compile(rb"[\xe0-\xef][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{1,2}")
_COMMON = ("cp1252", "cp1250", "cp1251", "mac-roman")
"""The error prefers these to rarer encodings in which the text reads the same."""
_SHOWN_READINGS, _SHOWN_BYTES, _SAMPLE_BYTES = 3, 80, 4000
_ASCII = frozenset(range(128))

# Bytes that cannot be decoded become a byte that never occurs in UTF-8, so that the next decoder notices them, too.
codecs.register_error("scape_gasloc.undecodable", lambda error: ("\udcff", error.end))  # type: ignore[attr-defined]


@contextlib.contextmanager
def open_utf8(
    path: pathlib.Path, name: str, encoding: str = "", blank_lines: bool = False
) -> Iterator[tuple[io.BufferedReader, BinaryIO]]:
    """Gives the text of a file as UTF-8, and the stored file, whose position shows the progress.

    Broken text comes out as broken UTF-8. A damaged archive can be read up to the damage, whose error is raised at the end.

    Args:
      path: the file, compressed or not.
      name: what errors call the file. A .py file may declare its encoding.
      encoding: the encoding of text that is not Unicode. Such text is refused by "", and treated as broken by "utf-8".
      blank_lines: whether lines that hold only blanks become empty.
    """
    with open_decompressed(path) as (file, stored):
        text = _Utf8Transcoder(file, name, codecs.lookup(encoding).name if encoding else "", blank_lines)
        try:
            yield io.BufferedReader(text, _CHUNK_BYTES), stored
        except Unreadable as error:  # The damage may be the cause.
            raise text.damage or error from None
        if text.damage is not None:
            raise text.damage


def as_text(file: io.BufferedReader) -> TextIO:
    """Decodes what `open_utf8` gives. Broken bytes come back when the text is encoded with surrogateescape."""
    return io.TextIOWrapper(file, "utf-8", "surrogateescape", newline="\n")


class _Utf8Transcoder(io.RawIOBase):
    """Converts a file chunk by chunk. The first chunk that is not ASCII decides the encoding."""

    def __init__(self, file: BinaryIO, name: str, encoding: str, blank_lines: bool):
        self._file, self._name, self._fallback, self._blank_lines = file, name, encoding, blank_lines
        self._encoding = ""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._started = self._ended = False
        self._line = 1
        self._held, self._ready = b"", memoryview(b"")
        self.damage: Exception | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready and not self._ended:
            self._ready = memoryview(self._transcode_next_chunk())
        count = min(len(buffer), len(self._ready))
        buffer[:count] = self._ready[:count]
        self._ready = self._ready[count:]
        return count

    def _read_chunk(self) -> bytes:
        """Reads a full chunk. Decisions depend on it, so it must not depend on how many bytes each read returns."""
        parts, size = [], 0
        try:
            while size < _CHUNK_BYTES and (part := self._file.read1(_CHUNK_BYTES - size)):  # type: ignore[attr-defined]
                parts.append(part)
                size += len(part)
        except Exception as error:
            self.damage = error
        self._ended = size < _CHUNK_BYTES
        return b"".join(parts)

    def _transcode_next_chunk(self) -> bytes:
        data = self._read_chunk()
        if not self._started:
            self._started = True
            data = self._sniff_first_chunk(data)
        if not self._encoding and not data.isascii():
            self._encoding = self._detect_encoding(data)
            self._decoder = _make_decoder(self._encoding)
        if self._decoder is not None:
            data = self._decoder.decode(data, self._ended).encode("utf-8", "surrogateescape")
        elif not self._encoding:
            self._line += data.count(b"\n")
        return self._normalize(self._held + data)

    def _sniff_first_chunk(self, data: bytes) -> bytes:
        """Recognizes the encoding from the first chunk where that is possible; returns the chunk without its mark."""
        for mark, encoding in _MARKS.items():
            if data.startswith(mark):
                self._encoding, data = encoding, data[len(mark) :]
                break
        else:
            self._encoding = _detect_utf16_or_32(data, self._ended) or _declared_encoding(data, self._name)
            if not self._encoding and data.isascii():
                self._encoding = _detect_7bit_encoding(data, self._fallback)
        self._decoder = _make_decoder(self._encoding)
        return data

    def _detect_encoding(self, data: bytes) -> str:
        """Returns the encoding of a file, given the first chunk that is not ASCII."""
        if _is_utf8(data, self._ended):
            return "utf-8"
        text = data.decode("utf-8", "replace")
        others = len(re.findall(r"[^\x00-\x7f\ufffd]", text))
        if others >= text.count("\ufffd") or 100 * len(_CONTROLS.findall(data)) > len(data):
            return "utf-8"  # It has a few wrong bytes, or is not text at all.
        if self._fallback:
            return self._fallback
        rest = _CUT_CHARACTERS.sub(b"", data)
        # A single wrong byte is damage. In text of another encoding, such bytes are letters.
        if not re.search(rb"[\x80-\xfe]", rest) or not re.search(rb"[A-Za-z]|[\x80-\xff]{2}", rest):
            return "utf-8"
        line = self._line + text.count("\n", 0, text.index("\ufffd"))
        raise Unreadable(_unknown_encoding_message(self._name, line, data))

    def _normalize(self, data: bytes) -> bytes:
        """Unifies line ends and removes byte order marks. Holds back the last bytes if the next chunk may change them."""
        self._held = b""
        if not self._ended and (match := _UNFINISHED.search(data, len(data) - 2)):
            data, self._held = data[: match.start()], match[0]
        if b"\r" in data:
            data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        if _MARK[:1] in data and _MARK in data:  # The search for one byte is many times faster.
            data = data.replace(_MARK, b"")
        if self._blank_lines:
            data = _BLANK_LINES.sub(b"\n", data)
            if not self._ended and (match := _UNFINISHED_LINE.match(data, max(0, data.rfind(b"\n")))):
                data, self._held = data[: match.start()], match[0] + self._held
        # DOS programs end a file with this character.
        return data.removesuffix(b"\x1a") if self._ended else data


def _is_utf8(data: bytes, complete: bool) -> bool:
    try:
        codecs.getincrementaldecoder("utf-8")().decode(data, complete)
        return True
    except UnicodeDecodeError:
        return False


def _make_decoder(encoding: str) -> codecs.IncrementalDecoder | None:
    """Returns an incremental decoder, or None if the text is or may be UTF-8 already."""
    if encoding in ("", "utf-8"):
        return None
    return codecs.getincrementaldecoder(encoding)("scape_gasloc.undecodable")


def _detect_utf16_or_32(data: bytes, complete: bool) -> str:
    """Detects UTF-16 or UTF-32 without a BOM by its zero bytes. Returns the variant that gives the most ASCII, or ""."""
    if b"\0" not in data or (complete and len(data) % 2):
        return ""
    head = data[:_WIDE_BYTES]
    plain = head.replace(b"\0", b"")
    if 4 * len(plain) > 3 * len(head) and not _CONTROLS.search(plain) and _is_utf8(plain, False):
        return ""  # It is other text with a few zeros.
    best = (0, "")
    for encoding in _WIDE:
        try:
            decoder = codecs.getincrementaldecoder(encoding)()
            text = decoder.decode(head, complete and len(data) <= _WIDE_BYTES)
        except UnicodeDecodeError:
            continue
        rare = sum(unicodedata.category(letter) in _RARE for letter in text if letter not in "\t\n\v\f\r")
        if 20 * rare <= len(text):  # Word uses private bullets, and some letters are newer than this Python.
            best = max(best, (sum(letter < "\x80" for letter in text), encoding))
    return best[1]


def _declared_encoding(data: bytes, name: str) -> str:
    """Returns the encoding that a Python source file declares in its first lines, or ""."""
    if not name.endswith(".py"):
        return ""
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(data).readline)
        b" ".decode(encoding, "ignore")  # This fails for codecs that do not encode text.
    except (SyntaxError, LookupError, UnicodeError):
        return ""
    return "" if encoding.startswith("utf-8") else encoding


def _detect_7bit_encoding(data: bytes, fallback: str) -> str:
    """Returns an encoding that writes all letters in ASCII, if the bytes look like it or the user named it, or else ""."""
    if any(escape in data for escape in _JAPANESE_ESCAPES):
        return "iso2022_jp"
    sample = "\u65e5".encode(fallback or "utf-8", "ignore")
    return fallback if sample and sample.isascii() else ""


def _unknown_encoding_message(name: str, line: int, data: bytes) -> str:
    """Returns the error for text of another encoding. It shows one of its lines in the most likely encodings."""
    lines = [text.strip() for text in data.split(b"\n") if not text.isascii()]
    sample = b"\n".join(lines)[:_SAMPLE_BYTES]
    shown = max(sample.split(b"\n"), key=lambda text: len(set(text) - _ASCII))[:_SHOWN_BYTES]
    readings: dict[str, str] = {}
    for encoding in _guess_encodings(sample):
        reading = sample.decode(encoding, "replace")
        if reading not in readings or (encoding in _COMMON and readings[reading] not in _COMMON):
            readings[reading] = encoding
    choices = (f"\n  --encoding {codec}: {shown.decode(codec, 'replace')}" for codec in readings.values())
    return (
        f"line {line} of {name} is not in UTF-8, UTF-16 or UTF-32. Add the --encoding that shows it correctly below, or "
        f"another one (--encoding utf-8 replaces what it cannot read):{''.join(itertools.islice(choices, _SHOWN_READINGS))}"
    )


def _guess_encodings(data: bytes) -> list[str]:
    """Returns Python's names of the encodings that the text may have, the most likely first."""
    names = []
    try:
        import chardet
    except ImportError:
        return [*_COMMON]
    guesses = chardet.detect_all(data, encoding_era=chardet.EncodingEra.ALL)
    for name in filter(None, (guess["encoding"] for guess in guesses)):
        with contextlib.suppress(LookupError):  # Python does not know all of them.
            names.append(codecs.lookup(name).name)
    return [*names, *_COMMON]


def check_encoding(encoding: str) -> None:
    """Raises ValueError unless Python knows a text encoding of this name."""
    try:
        if encoding:
            b" ".decode(encoding, "ignore")
            codecs.getincrementaldecoder(encoding)
    except (LookupError, UnicodeError) as error:
        raise ValueError(
            f"encoding must be one that Python knows, got {encoding!r}. Use cp1252 for Windows in Western Europe, latin-1, "
            "cp1250, cp1251, shift_jis or gb18030."
        ) from error
