"""Cuts a process's output into lines, even if they are very long, redrawn, or contain bytes that are no text."""

import codecs
import os
import sys
import time

_MAX_CHARACTERS = 1 << 20
_REDRAW_SECS = 1.0
_COLOURS = (36, 33, 32, 35, 34, 31)  # of ANSI terminals


class LineSplitter:
    """Cuts the bytes of one stream into lines of valid text without line ends.

    Of a line that is redrawn by "\\r", such as a progress bar, only the last state counts. Until it ends, the present state
    comes as a line of its own at most once a second. A line longer than 2^20 characters comes in pieces of that length.

    Example:
      >>> lines = LineSplitter()
      >>> lines.feed(b"one\\ntw"), lines.feed(b"o\\n 10 %\\r100 %\\n"), lines.end()
      (['one'], ['two', '100 %'], [])
    """

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._rest = ""
        self._shown_secs = time.monotonic()

    def feed(self, data: bytes) -> list[str]:
        """Consumes bytes and returns the lines that they complete."""
        *complete, rest = (self._rest + self._decoder.decode(data)).split("\n")
        lines = [_after_last_carriage_return(line) for line in complete]
        # A progress bar redraws its unfinished line after each "\r". The earlier states are dropped, but the last of them
        # is passed on now and then. A final "\r" is no redraw, since it may be the start of "\r\n".
        overdrawn, _, _ = rest.rstrip("\r").rpartition("\r")
        if overdrawn:
            rest = rest[len(overdrawn) + 1 :]
            if time.monotonic() - self._shown_secs > _REDRAW_SECS:
                lines.append(_after_last_carriage_return(overdrawn))
                self._shown_secs = time.monotonic()
        while len(rest) > _MAX_CHARACTERS:
            lines.append(rest[:_MAX_CHARACTERS])
            rest = rest[_MAX_CHARACTERS:]
        self._rest = rest
        return lines

    def end(self) -> list[str]:
        """Flushes the final line of a stream that ended without a newline."""
        rest, self._rest = self._rest + self._decoder.decode(b"", final=True), ""
        return [_after_last_carriage_return(rest)] if rest else []


def _after_last_carriage_return(line: str) -> str:
    return line.rstrip("\r").rpartition("\r")[2]


def print_line(worker: int, stream: int, text: str) -> None:
    """Prints a worker's line after its number, in colour on a terminal. stream: 1 for output, 2 for errors."""
    out = sys.stdout if stream == 1 else sys.stderr
    prefix = f"[{worker}] "
    if sys.stdout.isatty() and not os.environ.get("NO_COLOR"):
        prefix = f"\x1b[{_COLOURS[worker % len(_COLOURS)]}m{prefix}\x1b[0m"
    encoding = out.encoding or "utf-8"
    printable = text.encode(encoding, "replace").decode(encoding)
    print(prefix + printable, file=out, flush=True)
