"""Locks a run's folder against other runs, and mirrors the small files of a run in a bucket locally."""

import contextlib
import dataclasses
import hashlib
import itertools
import os
import secrets
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import jax

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

from scape_gasloc._buckets import BucketPath, no_patience
from scape_gasloc._files import Place, names_below
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.distributed._host_collectives import from_first
from scape_gasloc.report import CONFIG_FILE, SUMMARY_FILE
from scape_gasloc.report._segments import LogUploader, read_joined
from scape_gasloc.report.metrics import METRICS_FILE

LOCK_FILE = ".lock"
_HEARTBEAT_SECS = 4.0
_STALE_SECS = 15.0  # a lease expires after this long without a heartbeat; no clocks are compared
_UPLOAD_SECS = 30.0
# What a resumed run reads, beside its tokenizer.
_RESUME_FILES = (CONFIG_FILE, METRICS_FILE, SUMMARY_FILE, "wandb/id")


class AlreadyLocked(ValueError):
    """Another process holds the run's folder."""


class LockedFolder:
    """Represents a locked run folder on disk. Rank 0 writes everything except checkpoints to `files`."""

    def __init__(self, files: Path):
        self.files = files
        self.disks = Disks()

    def guard_writes(self, path: Place) -> Place:
        """Returns `path` in a form that rejects writes once the lock is lost."""
        return path

    def check(self) -> None:
        """Raises OSError if another run has taken the folder. Does not wait."""

    def publish(self, patience: Callable[[], float] | None = None, *, final: bool = False) -> None:
        """Syncs `files` to the run's folder and waits; see `BucketPath.patience`. `final` joins the log's segments."""

    def remove(self, name: str) -> None:
        """Removes one of `files`, also from the run's folder."""
        (self.files / name).unlink(missing_ok=True)


@contextlib.contextmanager
def lock_run(folder: Place) -> Iterator[LockedFolder]:
    """Locks the folder against other runs until the block exits or this process dies.

    Raises:
      ValueError: another run holds it; all processes raise the same.
    """
    with contextlib.ExitStack() as stack:
        if not isinstance(folder, BucketPath):
            from_first(lambda: acquire_file_lock(folder, stack))
            yield LockedFolder(folder)
            return
        # A bucket has no locks and cannot append, so the run takes a lease and works on local copies of its small files.
        lease = _Lease(folder)
        lease.holder = from_first(lambda: lease.acquire(stack))
        for left in Path(tempfile.gettempdir()).glob(f"{_tmp_prefix(folder)}*"):  # by a killed run
            shutil.rmtree(left, ignore_errors=True)
        files = Path(stack.enter_context(scratch_dir(folder))) / folder.name
        files.mkdir()
        copy = _WorkingCopy(files, folder, lease)
        from_first(lambda: copy.start_sync(stack))
        yield copy


def scratch_dir(folder: BucketPath) -> tempfile.TemporaryDirectory[str]:
    """Creates this process's temporary folder for the run in `folder`."""
    return tempfile.TemporaryDirectory(prefix=_tmp_prefix(folder), ignore_cleanup_errors=True)


def _tmp_prefix(folder: BucketPath) -> str:
    return f"scape-gasloc-{hashlib.sha256(str(folder).encode()).hexdigest()[:12]}-{jax.process_index()}-"


def acquire_file_lock(folder: Path, stack: contextlib.ExitStack) -> None:
    """Locks a folder on this host until `stack` closes. Raises ValueError if another run holds it."""
    if fcntl is None:  # Windows
        return
    path = folder / LOCK_FILE
    if path.is_symlink():
        raise ValueError(
            f"{path} is a symbolic link to {path.readlink()}, which cannot serve as the run's lock. Remove it."
        )
    file = stack.enter_context(open(path, "a+"))
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        raise _already_locked_error(folder, file.read().strip()) from None
    except OSError:  # a file system without locks
        return
    file.truncate(0)  # The content only names the holder, for the error above.
    file.write(f"{_describe_process()}\n")
    file.flush()


def _describe_process() -> str:
    return f"process {os.getpid()} on {socket.gethostname()}"


def _already_locked_error(folder: Place, holder: str) -> ValueError:
    return AlreadyLocked(
        f"{holder or 'another process'} is training in {folder}. Wait for it to end, stop it, or start a new run in "
        "another folder."
    )


class _Lease:
    """Locks a folder in a bucket through an object that rank 0 rewrites every few seconds."""

    def __init__(self, folder: BucketPath):
        self._folder, self._lock = folder, folder / LOCK_FILE
        # The prefix of the lock's content while this run holds it.
        self.holder = f"{_describe_process()}\n{secrets.token_hex(8)}\n"
        self._lost_to = ""

    def acquire(self, stack: contextlib.ExitStack) -> str:
        """Takes the lock once it is free or stale, renews it until `stack` closes, and returns `holder`.

        It raises ValueError if the lock changes meanwhile, since another run is then alive.
        """
        previous, until = _read_text_or_empty(self._lock), time.monotonic() + _STALE_SECS
        while previous and time.monotonic() < until:
            time.sleep(_HEARTBEAT_SECS / 4)  # to notice a heartbeat soon
            current = _read_text_or_empty(self._lock)
            if current and current != previous:
                raise _already_locked_error(self._folder, current.partition("\n")[0])
            previous = current
        self._lock.write_bytes(self.holder.encode())
        lock = dataclasses.replace(self._lock, patience=no_patience, guard=self.confirm)
        # Each heartbeat has another number, so that a waiting run sees the lock change.
        beats = (f"{self.holder}{number}\n".encode() for number in itertools.count())
        stack.callback(_release_lock, lock)
        stack.enter_context(_run_every(_HEARTBEAT_SECS, lambda: lock.write_bytes(next(beats))))
        return self.holder

    def confirm(self, changed: BucketPath) -> None:
        """Raises TakenOver if another run took or removed the lock while this one was disconnected or suspended."""
        content = _read_text_or_empty(dataclasses.replace(self._lock, patience=changed.patience))
        if not content.startswith(self.holder):
            self._lost_to = content.partition("\n")[0] or f"whoever removed its {LOCK_FILE}"
        self.check()

    def check(self) -> None:
        if self._lost_to:
            raise TakenOver(f"{self._lost_to} has taken the run over")


def _release_lock(lock: BucketPath) -> None:
    with contextlib.suppress(OSError):  # the next run then waits a moment
        lock.unlink()


class TakenOver(OSError):
    """Another run has the lock now."""


def _read_text_or_empty(path: BucketPath) -> str:
    try:
        return path.read_bytes().decode(errors="replace")
    except FileNotFoundError:
        return ""


class _WorkingCopy(LockedFolder):
    """Mirrors a bucket run's small files locally and re-uploads them, since objects cannot be appended to."""

    def __init__(self, files: Path, folder: BucketPath, lease: _Lease):
        super().__init__(files)
        self._folder, self._lease = dataclasses.replace(folder, guard=lease.confirm), lease
        self._uploaded: dict[str, tuple[int, int]] = {}
        self._upload_lock = threading.Lock()
        self._log = LogUploader()

    def start_sync(self, stack: contextlib.ExitStack) -> None:
        """Downloads the files that a resume needs, and uploads changes until `stack` closes."""
        for name in self._folder.names():
            # The folder may hold anything else, too.
            if name in _RESUME_FILES or name.rpartition("/")[0] == KEPT_FOLDER:
                (self.files / name).parent.mkdir(exist_ok=True)
                (self.files / name).write_bytes(read_joined(self._folder / name))
                self._uploaded[name] = self._size_and_mtime(name)
        stack.enter_context(_run_every(_UPLOAD_SECS, lambda: self.publish(no_patience)))

    def _size_and_mtime(self, name: str) -> tuple[int, int]:
        found = (self.files / name).stat()
        return found.st_size, found.st_mtime_ns

    def guard_writes(self, path: Place) -> Place:
        return dataclasses.replace(path, guard=self._lease.confirm) if isinstance(path, BucketPath) else path

    def check(self) -> None:
        self._lease.check()

    def remove(self, name: str) -> None:
        with self._upload_lock:
            super().remove(name)
            (self._folder / name).unlink()

    def publish(self, patience: Callable[[], float] | None = None, *, final: bool = False) -> None:
        folder = dataclasses.replace(self._folder, patience=patience)
        with self._upload_lock:
            for name in names_below(self.files):
                if name.startswith(".") or "/." in name or (self.files / name).is_symlink():
                    continue  # what is being written, and wandb's links
                with contextlib.suppress(FileNotFoundError):  # a tracker has removed it since
                    stamp = self._size_and_mtime(name)
                    is_changed = self._uploaded.get(name) != stamp
                    if name == METRICS_FILE and (is_changed or final):
                        self._log.upload(self.files / name, folder / name, join=final)
                    elif is_changed:
                        (folder / name).write_bytes((self.files / name).read_bytes())
                    self._uploaded[name] = stamp


@contextlib.contextmanager
def _run_every(secs: float, work: Callable[[], None]) -> Iterator[None]:
    """Calls `work` every `secs` in a thread. I/O errors are ignored, since the next checkpoint will hit them too."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(secs):
            with contextlib.suppress(OSError):
                work()

    thread = threading.Thread(target=repeat, daemon=True, name="bucket")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
