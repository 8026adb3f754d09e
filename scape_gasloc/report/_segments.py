"""Stores a growing log in a bucket, where an object cannot be appended to.

The log LOG continues in LOG.segments/OFFSET-CRC, named for the size and checksum of all that comes before. So a segment
that a crash or a copy has left behind never continues another history. At the run's end, LOG alone has everything.
"""

import contextlib
import zlib
from pathlib import Path

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place

SUFFIX = ".segments"
_SEGMENT_BYTES = 1 << 18  # the last segment is uploaded again until it has this size


def _segment(log: Place, offset: int, crc: int) -> Place:
    return log.parent / f"{log.name}{SUFFIX}/{offset:012}-{crc:08x}" if offset else log


def read_joined(log: Place) -> bytes:
    """Returns a log with its segments, or nothing if there is none."""
    data, crc = bytearray(), 0
    with contextlib.suppress(FileNotFoundError):
        while segment := _segment(log, len(data), crc).read_bytes():
            data += segment
            crc = zlib.crc32(segment, crc)
    return bytes(data)


class LogUploader:
    """Uploads what a local log has gained."""

    def __init__(self) -> None:
        self._offset = self._crc = 0  # of the full segments
        self._last = b""  # their end, which changes if a rollback cuts into them

    def upload(self, source: Path, log: BucketPath, join: bool) -> None:
        """Uploads the lines of the local log `source` that follow its full segments in the bucket, as the next segment of
        `log`.

        With `join`, or if the local log was cut back meanwhile, it uploads all lines as `log` itself, and removes the
        segments.
        """
        with source.open("rb") as file:
            file.seek(self._offset - len(self._last))
            was_rewritten = file.read(len(self._last)) != self._last
            if join or was_rewritten:  # Start again from the beginning.
                self._offset, self._crc, self._last = 0, 0, b""
                file.seek(0)
            data = file.read()
        data = data[: data.rfind(b"\n") + 1]  # whole lines only
        _segment(log, self._offset, self._crc).write_bytes(data)
        if not self._offset:  # The log itself now has everything, and any segments are stale.
            (log.parent / f"{log.name}{SUFFIX}").remove_all()
        if len(data) >= _SEGMENT_BYTES:  # This segment is full, so the next upload begins another.
            self._offset += len(data)
            self._crc, self._last = zlib.crc32(data, self._crc), data[-_SEGMENT_BYTES:]
