"""Writes and reads metrics.jsonl, which has one record per logged step, and forwards scalars to trackers.

The file only grows. Before a run resumes from step n, the lines of later steps, which it will do again, and a line cut short
by a crash are removed, so that each step appears once.
"""

import io
import json
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO

from scape_gasloc import _json
from scape_gasloc._files import Place, place, replace_atomically, write_atomically
from scape_gasloc.report._segments import SUFFIX, read_joined
from scape_gasloc.report.trackers import TensorBoard, Tracker

METRICS_FILE = "metrics.jsonl"
_TRAINING, _MOST_RECORDS = b'"loss_mean"', 25_000


class MetricsWriter:
    """Appends records to FOLDER/metrics.jsonl and FOLDER/tensorboard, and gives them to `trackers`.

    Args:
      secs: how long the run has taken before now; each record reports its time from there on.
    """

    def __init__(
        self,
        folder: str | Path,
        *,
        start_step: int = 0,
        tensorboard: bool = True,
        trackers: Sequence[Tracker] = (),
        secs: float = 0.0,
    ):
        self.path = Path(folder) / METRICS_FILE
        self.path.parent.mkdir(parents=True, exist_ok=True)
        truncate_after(self.path, start_step)
        self._file = self.path.open("a")
        self._began = time.perf_counter() - secs
        self._trackers: list[Tracker] = [TensorBoard(Path(folder), start_step)] if tensorboard else []
        self._trackers += trackers

    def write(self, record: Mapping[str, Any]) -> None:
        """Writes one record, which must have an integer "step"."""
        step = int(record["step"])
        record = {**record, "secs": round(time.perf_counter() - self._began, 3)}
        self._file.write(_json.dumps(record) + "\n")
        self._file.flush()  # survives whatever ends the process
        # Lists with a number for each worker have no curve, and trackers have clocks of their own.
        scalars = {k: v for k, v in record.items() if k not in ("step", "secs") and not isinstance(v, list)}
        for tracker in self._trackers:
            tracker.write(step, scalars)

    def close(self) -> None:
        self._file.close()
        for tracker in self._trackers:
            tracker.close()

    def __enter__(self) -> MetricsWriter:
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        # On a full disk this fails again, and would hide the first error.
        try:
            self.close()
        except OSError:
            if error is None:
                raise


class NoWriter:
    """Stands in for the writer in all processes but the first one, which alone writes."""

    def write(self, record: Mapping[str, Any]) -> None:
        pass


def read(folder: str | Place) -> list[dict[str, Any]]:
    """Reads all metric records of a run, in order."""
    return list(_stream_records(place(folder)))


def _stream_records(folder: Place) -> Iterator[dict[str, Any]]:
    if (path := folder / METRICS_FILE).is_file():
        yield from (record for record, _ in _records(path))


def series(records: list[dict[str, Any]], key: str, over: str = "step") -> tuple[list[Any], list[Any]]:
    """Returns the values of `over` and of `key`, from the records that have both."""
    found = [(record[over], record[key]) for record in records if key in record and over in record]
    return [step for step, _ in found], [value for _, value in found]


def truncate_after(path: Path, step: int) -> None:
    """Removes the records of steps after `step`, and an incomplete last line."""
    if not path.is_file():
        return
    if (segments := path.with_name(path.name + SUFFIX)).is_dir():  # the run was copied from a bucket
        write_atomically(path, read_joined(path))
        shutil.rmtree(segments)
    end = _end_of_step(path, step)
    if end < path.stat().st_size:
        with path.open("r+b") as file:
            file.truncate(end)


def _sample_records(folder: Place) -> list[dict[str, Any]]:
    """Reads a run's records for a plot. Those of training steps are thinned evenly to about `_MOST_RECORDS`, and others
    stay.
    """
    path = folder / METRICS_FILE
    if not path.is_file():
        return []
    training_lines_left = sum(_TRAINING in line for line in _lines(path))
    stride, kept = training_lines_left // _MOST_RECORDS + 1, []
    for number, line in enumerate(_lines(path), start=1):
        is_training = _TRAINING in line
        if is_training:
            training_lines_left -= 1
        # Counted from the end, the last line is among them.
        if not is_training or training_lines_left % stride == 0:
            kept.append(_parse(path, number, line))
    return kept


def _copy_until(origin: Place, folder: Place, step: int) -> None:
    """Copies the log of the run in `origin` up to a step."""
    path = origin / METRICS_FILE
    if path.is_file():
        end = _end_of_step(path, step)
        with _open_log(path) as source:
            _write_part(source, end, folder / METRICS_FILE)


def _goes_beyond(folder: Path, step: int) -> bool:
    """Returns whether the log has records that a resume from `step` would cut off."""
    path = folder / METRICS_FILE
    return path.is_file() and _end_of_step(path, step) < path.stat().st_size


def _write_part(source: BinaryIO, size: int, path: Place) -> None:
    """Writes the first `size` bytes of `source` to `path`."""
    if not isinstance(path, Path):
        path.write_bytes(source.read(size))
        return
    with replace_atomically(path) as file:
        shutil.copyfileobj(source, file)
        file.truncate(size)


def _end_of_step(path: Place, step: int) -> int:
    """Returns the offset at which the records after `step` begin."""
    end = 0
    for record, end_of_line in _records(path):
        if record["step"] > step:
            break
        end = end_of_line
    return end


def _open_log(path: Place) -> BinaryIO:
    is_one_local_file = isinstance(path, Path) and not path.with_name(path.name + SUFFIX).is_dir()
    return open(str(path), "rb") if is_one_local_file else io.BytesIO(read_joined(path))


def _lines(path: Place) -> Iterator[bytes]:
    """Yields the complete lines of a log."""
    with _open_log(path) as file:
        yield from (line for line in file if line.endswith(b"\n"))


def _records(path: Place) -> Iterator[tuple[dict[str, Any], int]]:
    """Yields (record, offset of the end of its line)."""
    offset = 0
    for number, line in enumerate(_lines(path), start=1):
        offset += len(line)
        yield _parse(path, number, line), offset


def _parse(path: Place, number: int, line: bytes) -> dict[str, Any]:
    try:
        return _json.loads(line)
    except json.JSONDecodeError as error:
        raise ValueError(
            f"{path} line {number} is not valid JSON ({error}). Remove the line to continue."
        ) from None
