"""Where a run's checkpoints lie, and how the parts that its processes wrote become one that counts.

In a folder a checkpoint counts once it has its step as its name. A bucket cannot rename: there it counts once it has its
checksums, which are written last. The files are the same in both, so a run can be copied from one to the other.
"""

import contextlib
import itertools
import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, write_whole
from scape_gasloc.checkpoint import _arrays, _integrity, _sight
from scape_gasloc.checkpoint._holding import scratch
from scape_gasloc.checkpoint._integrity import ORBAX_DONE, Sums

_UNFINISHED = "unfinished-"
_AT_ONCE = 4  # uploads; one connection does not fill a link in a data centre


class InFolder:
    """The checkpoints in RUN/checkpoints, a folder that all processes see.

    attempt: a new word, the same in all processes, for the names of their parts. A host may remember a name that was used
      before as taken, or as missing.
    """

    def __init__(self, folder: Path, attempt: str = ""):
        self.folder, self._attempt = folder, attempt

    def finished(self) -> list[int]:
        try:  # a glob would find nothing in a folder that may not be read
            return sorted(int(name) for name in os.listdir(self.folder) if name.isdecimal())
        except (FileNotFoundError, NotADirectoryError):
            return []

    def remove_unfinished(self) -> None:
        for path in self.folder.glob("*"):
            if path.name.startswith(_UNFINISHED) or ".orbax-checkpoint-tmp" in path.name:
                shutil.rmtree(path, ignore_errors=True)

    def part(self, step: int, process: int) -> Path:
        """The folder into which a process writes."""
        return self.folder / f"{_UNFINISHED}{step}-{self._attempt}-{process}"

    def deliver(self, step: int, process: int, sums: Sums) -> None:
        """Puts these files of a process's part where the first process finds them."""

    def commit(self, step: int, parts: Sequence[Sums]) -> None:
        """Makes the checkpoint of the files that all processes have delivered; in the first process."""
        whole = self.part(step, 0)
        for process, sums in list(enumerate(parts))[1:]:
            part = self.part(step, process)
            missing = _sight.unseen(part, {name: size for name, (size, _) in sums.items()})
            if missing is not None:
                raise FileNotFoundError(f"process {process} wrote {missing}, which process 0 does not see")
            for database in {"/".join(name.split("/")[:2]) for name in sums}:
                (part / database).rename(whole / database)
            shutil.rmtree(part, ignore_errors=True)
        _finish(whole, parts)
        whole.rename(self.folder / str(step))

    def remove(self, step: int) -> None:
        gone = self.folder / f"{_UNFINISHED}{step}"  # so that no half of it is left under its name
        with contextlib.suppress(FileNotFoundError):
            (self.folder / str(step)).rename(gone)
        shutil.rmtree(gone, ignore_errors=True)

    def move(self, step: int, aside: str) -> None:
        """Moves a checkpoint into that folder of the run."""
        folder = self.folder.parent / aside
        folder.mkdir(exist_ok=True)
        free = next(n for n in itertools.count(1) if not os.path.lexists(folder / f"{step}-{n}"))
        # A rename would fail where one of the two folders is a link to another disk.
        shutil.move(self.folder / str(step), folder / f"{step}-{free}")

    def close(self) -> None:
        pass


class InBucket:
    """The same in a bucket. Each process writes its part into a temporary folder on its own disk, and uploads it."""

    def __init__(self, folder: BucketPath):
        self.folder = folder
        self._scratch: tempfile.TemporaryDirectory[str] | None = None

    def finished(self) -> list[int]:
        return sorted(step for step, names in self._listed().items() if _integrity.FILE in names)

    def _listed(self) -> dict[int, set[str]]:
        found: dict[int, set[str]] = {}
        for name in self.folder.names():
            step, _, inside = name.partition("/")
            if step.isdecimal():
                found.setdefault(int(step), set()).add(inside)
        return found

    def remove_unfinished(self) -> None:
        # With Orbax's mark alone it was copied here from a run that ended before it could write the checksums.
        for step, names in self._listed().items():
            if not names & {_integrity.FILE, ORBAX_DONE}:
                self.remove(step)

    def part(self, step: int, process: int) -> Path:
        self._scratch = self._scratch or scratch(self.folder.parent)
        return Path(self._scratch.name) / f"{_UNFINISHED}{step}-{process}"

    def deliver(self, step: int, process: int, sums: Sums) -> None:
        part, whole = self.part(step, process), self.folder / str(step)
        names = [name for name in sums if name != ORBAX_DONE]
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            list(pool.map(lambda name: (whole / name).write_bytes((part / name).read_bytes()), names))
        if process:
            shutil.rmtree(part)

    def commit(self, step: int, parts: Sequence[Sums]) -> None:
        part = self.part(step, 0)
        last = {name: (part / name).read_bytes() for name in parts[0] if name == ORBAX_DONE}
        shutil.rmtree(part)
        whole = self.folder / str(step)
        missing = {name for sums in parts for name in sums} - {*whole.names(), *last}
        if missing:
            raise FileNotFoundError(f"{whole / min(missing)} was uploaded, and is gone")
        _finish(whole, parts, last)

    def remove(self, step: int) -> None:
        folder = self.folder / str(step)
        for mark in (_integrity.FILE, ORBAX_DONE):
            (folder / mark).unlink()
        folder.remove_all()

    def move(self, step: int, aside: str) -> None:
        folder, source = self.folder.parent / aside, self.folder / str(step)
        free = next(n for n in itertools.count(1) if not (folder / f"{step}-{n}").is_dir())
        for name in source.names():
            (folder / f"{step}-{free}" / name).write_bytes((source / name).read_bytes())
        self.remove(step)

    def close(self) -> None:
        if self._scratch is not None:
            self._scratch.cleanup()


def store_at(folder: Place, attempt: str = "") -> InFolder | InBucket:
    """The checkpoints in RUN/checkpoints."""
    return InBucket(folder) if isinstance(folder, BucketPath) else InFolder(folder, attempt)


def _finish(folder: Place, parts: Sequence[Sums], last: Mapping[str, bytes] | None = None) -> None:
    """Adds the index of each item, then the files `last`, then the checksums of everything."""
    sums = {name: pair for part in parts for name, pair in part.items()}
    files: dict[str, bytes] = {}
    for item in sorted({name.partition("/")[0] for name in sums if f"/{_arrays.PART}" in name}):
        inside = [name.removeprefix(f"{item}/") for name in sums if name.startswith(f"{item}/")]
        files |= {f"{item}/{name}": data for name, data in _arrays.index_files(folder / item, inside).items()}
    for name, data in (files | dict(last or {})).items():
        write_whole(folder / name, data)
        sums[name] = _integrity.sum_of(data)
    _integrity.write(folder, sums)
