"""Stores checkpoints in a folder or a bucket, and commits the per-process files atomically.

A folder commits by renaming. A bucket cannot rename, so it commits by writing the checksums last. The files are the same in
both, so a run can be copied from one to the other.
"""

import contextlib
import errno
import itertools
import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from scape_gasloc._buckets import BucketError, BucketPath
from scape_gasloc._files import Place, names_below, write_atomically
from scape_gasloc.checkpoint import _arrays, _integrity, _shared_fs
from scape_gasloc.checkpoint._integrity import ORBAX_DONE, Sums
from scape_gasloc.checkpoint._run_lock import scratch_dir
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.report import metrics

_UNFINISHED = "unfinished-"
_PARALLEL_UPLOADS = 4  # one connection does not saturate a data centre link


class FolderStore:
    """Stores checkpoints in RUN/checkpoints on a file system. Ranks count the processes that share it.

    attempt: a fresh token, equal on all ranks, for staging folder names. A host may have cached a name used before.
    """

    def __init__(self, folder: Path, attempt: str = ""):
        self.folder, self._attempt = folder, attempt

    def committed_steps(self) -> list[int]:
        try:  # a glob would find nothing in a folder that may not be read
            return sorted(int(name) for name in os.listdir(self.folder) if name.isdecimal())
        except FileNotFoundError, NotADirectoryError:
            return []

    def remove_unfinished(self) -> None:
        for path in self.folder.glob("*"):
            if path.name.startswith(_UNFINISHED) or ".orbax-checkpoint-tmp" in path.name:
                shutil.rmtree(path, ignore_errors=True)

    def staging_dir(self, step: int, process: int) -> Path:
        """Returns the folder in which a process stages its shards."""
        return self.folder / f"{_UNFINISHED}{step}-{self._attempt}-{process}"

    def deliver(self, step: int, process: int, sums: Sums) -> None:
        """Makes a process's staged files available to rank 0."""

    def commit(self, step: int, sums_by_rank: Sequence[Sums]) -> None:
        """Merges the files of all processes into a committed checkpoint. It runs on rank 0."""
        target = self.staging_dir(step, 0)
        for process, sums in enumerate(sums_by_rank[1:], start=1):
            staged = self.staging_dir(step, process)
            missing = _shared_fs.wait_for_files(staged, {name: size for name, (size, _) in sums.items()})
            if missing is not None:
                raise FileNotFoundError(f"process {process} wrote {missing}, which process 0 does not see")
            for database in {"/".join(name.split("/")[:2]) for name in sums}:  # ITEM/ocdbt.process_N
                (staged / database).rename(target / database)
            shutil.rmtree(staged, ignore_errors=True)
        _finalize(target, sums_by_rank)
        self.remove(step)  # if it is saved again
        target.rename(self.folder / str(step))

    def remove(self, step: int) -> None:
        # The checkpoint is renamed first, so that no half of it is left under its name.
        trash = self.folder / f"{_UNFINISHED}{step}"
        with contextlib.suppress(FileNotFoundError):
            (self.folder / str(step)).rename(trash)
        shutil.rmtree(trash, ignore_errors=True)

    def copy_in(self, source: Place, step: int) -> None:
        """Commits a copy of another run's checkpoint."""
        staged = self.staging_dir(step, 0)
        staged.mkdir(parents=True)
        for name in names_below(source):
            (staged / name).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(source, Path):
                shutil.copyfile(source / name, staged / name)
            else:
                (staged / name).write_bytes((source / name).read_bytes())
        staged.rename(self.folder / str(step))

    def move(self, step: int, target: Any) -> None:
        """Moves a checkpoint to a place in the run's folder that does not exist yet."""
        target.parent.mkdir(parents=True, exist_ok=True)
        # A rename would fail where one of the two folders is a link to another disk.
        shutil.move(self.folder / str(step), target)

    def close(self) -> None:
        pass


class BucketStore:
    """Stores checkpoints in a bucket. Each process stages its shards on its local disk and uploads them."""

    def __init__(self, folder: BucketPath):
        self.folder = folder
        self._scratch: tempfile.TemporaryDirectory[str] | None = None

    def committed_steps(self) -> list[int]:
        return sorted(step for step, names in self._files_by_step().items() if _integrity.FILE in names)

    def _files_by_step(self) -> dict[int, set[str]]:
        files: dict[int, set[str]] = {}
        for name in self.folder.names():
            step, _, inside = name.partition("/")
            if step.isdecimal():
                files.setdefault(int(step), set()).add(inside)
        return files

    def remove_unfinished(self) -> None:
        # With Orbax's mark alone it was copied here from a run that ended before it could write the checksums.
        for step, names in self._files_by_step().items():
            if not names & {_integrity.FILE, ORBAX_DONE}:
                self.remove(step)

    def staging_dir(self, step: int, process: int) -> Path:
        self._scratch = self._scratch or scratch_dir(self.folder.parent)
        return Path(self._scratch.name) / f"{_UNFINISHED}{step}-{process}"

    def deliver(self, step: int, process: int, sums: Sums) -> None:
        """Uploads a process's staged files, except Orbax's mark of a finished checkpoint, which `commit` writes."""
        staged, target = self.staging_dir(step, process), self.folder / str(step)
        names = [name for name in sums if name != ORBAX_DONE]
        with ThreadPoolExecutor(_PARALLEL_UPLOADS) as pool:
            list(pool.map(lambda name: (target / name).write_bytes((staged / name).read_bytes()), names))
        if process:  # Rank 0's copy stays for `commit`.
            shutil.rmtree(staged)

    def commit(self, step: int, sums_by_rank: Sequence[Sums]) -> None:
        """Marks a checkpoint as complete, if the bucket still has all that the processes delivered."""
        staged = self.staging_dir(step, 0)
        # Orbax's mark of a finished checkpoint is uploaded last. It is read now, so that the staged files can be removed
        # before anything below fails.
        done_mark = {name: (staged / name).read_bytes() for name in sums_by_rank[0] if name == ORBAX_DONE}
        shutil.rmtree(staged)
        target = self.folder / str(step)
        missing = {name for sums in sums_by_rank for name in sums} - {*target.names(), *done_mark}
        if missing:
            cause = "by another program or by a lifecycle rule"
            raise BucketError(errno.ENOENT, f"{target / min(missing)} was deleted after its upload, {cause}")
        _finalize(target, sums_by_rank, done_mark)

    def remove(self, step: int) -> None:
        folder = self.folder / str(step)
        for mark in (_integrity.FILE, ORBAX_DONE):  # first, so that no half of it counts as committed
            (folder / mark).unlink()
        folder.remove_all()

    def copy_in(self, source: Place, step: int) -> None:
        self._copy(source, self.folder / str(step))

    def _copy(self, source: Place, target: BucketPath) -> None:
        names = names_below(source)
        # The marks commit the checkpoint, so they come last.
        marks = [name for name in (ORBAX_DONE, _integrity.FILE) if name in names]
        for name in [name for name in names if name not in marks] + marks:
            (target / name).write_bytes((source / name).read_bytes())

    def move(self, step: int, target: Any) -> None:
        self._copy(self.folder / str(step), target)
        self.remove(step)

    def close(self) -> None:
        if self._scratch is not None:
            self._scratch.cleanup()


def first_unused(folder: Place, prefix: str = "") -> Place:
    """Returns the first of FOLDER/PREFIX1, FOLDER/PREFIX2 and so on that does not exist."""
    names = (folder / f"{prefix}{number}" for number in itertools.count(1))
    return next(x for x in names if not (os.path.lexists(x) if isinstance(x, Path) else x.is_dir()))


def copy_history(origin: Place, folder: Place, step: int) -> None:
    """Copies what a run needs beside its settings and checkpoints: the tokenizer, and the metrics up to `step`."""
    for name in names_below(origin / KEPT_FOLDER):
        write_atomically(folder / KEPT_FOLDER / name, (origin / KEPT_FOLDER / name).read_bytes())
    metrics._copy_until(origin, folder, step)


def open_store(folder: Place, attempt: str = "") -> FolderStore | BucketStore:
    """Returns the checkpoint store for a local or bucket folder."""
    return BucketStore(folder) if isinstance(folder, BucketPath) else FolderStore(folder, attempt)


def _finalize(folder: Place, sums_by_rank: Sequence[Sums], last: Mapping[str, bytes] | None = None) -> None:
    """Completes a checkpoint: it writes each item's merged index, then the files `last` by name, then all
    checksums.
    """
    sums = {name: pair for rank_sums in sums_by_rank for name, pair in rank_sums.items()}
    files: dict[str, bytes] = {}
    items_with_arrays = {name.partition("/")[0] for name in sums if f"/{_arrays.PART}" in name}
    for item in sorted(items_with_arrays):
        inside = [name.removeprefix(f"{item}/") for name in sums if name.startswith(f"{item}/")]
        files |= {f"{item}/{name}": data for name, data in _arrays.index_files(folder / item, inside).items()}
    for name, data in (files | dict(last or {})).items():
        write_atomically(folder / name, data)
        sums[name] = _integrity.checksum_bytes(data)
    _integrity.write_checksums(folder, sums)
