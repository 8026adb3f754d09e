"""Reads JSON value by value, with a bound on the memory that holds for any file."""

import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from scape_gasloc.text._raw_files import Unreadable

_CHUNK_CHARACTERS = 2**20
_BLANKS = " \t\n"
# A word or a number this close to the end of the text may have been cut there.
_CUT_CHARACTERS = 16
_INSIDE = r'[^"\\]*(?:\\.[^"\\]*)*'
_IN_STRING = re.compile(_INSIDE, re.DOTALL)
_TO_BRACKET = re.compile(rf'[^"\[\]{{}}]*(?:"{_INSIDE}"[^"\[\]{{}}]*)*', re.DOTALL)
_WORD = re.compile(r"[-+.\w]*")
_MATCHED_CHARACTERS = 2**16  # at once, since a match needs memory for each repetition
JSON = json.JSONDecoder(strict=False)
"""It accepts line ends and tabs in strings, because people who write JSON by hand do not escape them."""


class Cursor:
    """Reads JSON incrementally, buffering `limit` characters of a value. Its methods raise EOFError on a truncated file."""

    def __init__(self, file: TextIO, name: str, limit: int):
        self._file, self.name, self._limit = file, name, limit
        self._text, self._at, self._passed_lines = "", 0, 0

    def _refill_buffer(self, characters: int = 0) -> bool:
        if not (data := self._file.read(max(characters, _CHUNK_CHARACTERS))):
            return False
        self._passed_lines += self._text.count("\n", 0, self._at)
        self._text, self._at = self._text[self._at :] + data, 0
        return True

    def peek(self) -> str:
        """Returns the next character that is not blank, or "" at the end."""
        while True:
            while self._at < len(self._text):
                if self._text[self._at] not in _BLANKS:
                    return self._text[self._at]
                self._at += 1
            if not self._refill_buffer():
                return ""

    def take(self, expected: str) -> None:
        """Consumes the next character, which must be `expected`."""
        character = self.peek()
        if not character:
            raise EOFError
        if character != expected:
            raise self._syntax_error(f"{expected!r} is missing before {character!r}")
        self._at += 1

    def value(self) -> tuple[str, Any] | None:
        """Consumes the next value and returns it raw and parsed. If it is too long, returns None without advancing."""
        self.peek()
        while True:
            size = len(self._text)
            held = size - self._at
            try:
                value, end = JSON.raw_decode(self._text, self._at)
            except RecursionError as error:
                raise self._syntax_error("its lists or objects are nested too deeply to be read") from error
            except json.JSONDecodeError as error:
                # Either the value continues after the text that was read so far, or it is wrong.
                open_string = error.msg.startswith("Unterminated string")
                if open_string or error.pos > size - _CUT_CHARACTERS:
                    if held > self._limit + _CUT_CHARACTERS:
                        return None
                    if self._refill_buffer(min(held, self._limit - held)):
                        continue
                    if open_string or error.pos >= len(self._text.rstrip()):
                        raise EOFError from error
                raise self._syntax_error(error.msg, error.pos) from error
            if end <= size - _CUT_CHARACTERS or not isinstance(value, int | float):
                break
            if held > self._limit + _CUT_CHARACTERS:
                return None
            if not self._refill_buffer():
                break
        start, self._at = self._at, end
        return self._text[start:end], value

    def back(self, written: str) -> None:
        """Rewinds to the start of the value that was just consumed."""
        self._at -= len(written)

    def skip(self) -> None:
        """Skips the next value, however long, by matching only quotes and brackets."""
        if self.peek() not in ('"', "[", "{"):
            self._skip_matching(_WORD, "")
            return
        depth = 0
        while True:
            sign = self._text[self._at]
            self._at += 1
            if sign == '"':
                self._skip_matching(_IN_STRING, "\\")
                self._at += 1
            else:
                depth += 1 if sign in "[{" else -1
            if not depth:
                return
            self._skip_matching(_TO_BRACKET, "")

    def _skip_matching(self, pattern: re.Pattern[str], unfinished: str) -> None:
        """Skips all text that matches `pattern`, across buffer refills. A match may stop early before `unfinished`."""
        while True:
            start = self._at
            match = pattern.match(self._text, start, start + _MATCHED_CHARACTERS)
            self._at = match.end() if match else start
            following = self._text[self._at : self._at + 1]
            if self._at == start and following not in ("", unfinished):
                return
            if self._at == start and not self._refill_buffer():
                raise EOFError

    def items(self) -> Iterator[str | None]:
        """Yields the next object's keys, or None per array element. The caller must consume each value."""
        start, end = "{}" if self.peek() == "{" else "[]"
        self.take(start)
        while self.peek() != end:  # This allows a comma after the last value.
            key = None
            if start == "{":
                if (found := self.value()) is None:
                    self.skip()
                key = str(found[1]) if found else ""
                self.take(":")
            yield key
            if self.peek() != end:
                self.take(",")
        self.take(end)

    def _syntax_error(self, problem: str, at: int | None = None) -> Unreadable:
        line = self._passed_lines + self._text.count("\n", 0, self._at if at is None else at) + 1
        return Unreadable(f"{self.name} is not valid JSON in line {line}: {problem}. Repair it there.")
