"""Keeps other runs out of a run's folder, and gives a run in a bucket a folder on this machine for its small files."""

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
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.distributed._processes import from_first
from scape_gasloc.report import CONFIG_FILE, SUMMARY_FILE
from scape_gasloc.report.metrics import METRICS_FILE

LOCK_FILE = ".lock"
_BEAT_SECS = 4.0
_STALE_SECS = 15.0  # without a beat, after which a run counts as ended; no two clocks are compared
_UPLOAD_SECS = 30.0
# What a resumed run reads, beside its tokenizer.
_GO_ON = (CONFIG_FILE, METRICS_FILE, SUMMARY_FILE, "wandb/id")


class Held:
    """A run's folder on a disk. `files` is where the first process writes all but checkpoints."""

    def __init__(self, files: Path):
        self.files = files

    def guarded(self, path: Place) -> Place:
        """This path in the run's folder, such that nothing is changed through it once another run has taken the folder."""
        return path

    def check(self) -> None:
        """Raises OSError if another run has taken the folder. Does not wait."""

    def publish(self, patience: Callable[[], float] | None = None) -> None:
        """Returns once the run's folder holds what `files` holds now; see `BucketPath.patience`."""


@contextlib.contextmanager
def held(folder: Place) -> Iterator[Held]:
    """Keeps other runs from writing into the folder, until this process leaves the block or ends in whatever way.

    Raises:
      ValueError: another run holds it; all processes raise the same.
    """
    with contextlib.ExitStack() as stack:
        if not isinstance(folder, BucketPath):
            from_first(lambda: _lock(folder, stack))
            yield Held(folder)
            return
        lease = _Lease(folder)
        lease.holder = from_first(lambda: lease.take(stack))
        for left in Path(tempfile.gettempdir()).glob(f"{_scratch_name(folder)}*"):  # by a run that was killed
            shutil.rmtree(left, ignore_errors=True)
        files = Path(stack.enter_context(scratch(folder))) / folder.name
        files.mkdir()
        copy = _WorkingCopy(files, folder, lease)
        from_first(lambda: copy.begin(stack))
        yield copy


def scratch(folder: BucketPath) -> tempfile.TemporaryDirectory[str]:
    """A temporary folder of this process for the run in `folder`."""
    return tempfile.TemporaryDirectory(prefix=_scratch_name(folder), ignore_cleanup_errors=True)


def _scratch_name(folder: BucketPath) -> str:
    return f"scape-gasloc-{hashlib.sha256(str(folder).encode()).hexdigest()[:12]}-{jax.process_index()}-"


def _lock(folder: Path, stack: contextlib.ExitStack) -> str:
    if fcntl is None:  # Windows
        return ""
    path = folder / LOCK_FILE
    if path.is_symlink():
        raise ValueError(f"{path} must be a file of its own, got a link to {path.readlink()}. Remove it.")
    file = stack.enter_context(open(path, "a+"))
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        raise _taken(folder, file.read().strip()) from None
    except OSError:  # a file system without locks
        return ""
    file.truncate(0)
    file.write(f"{_this_process()}\n")
    file.flush()
    return ""


def _this_process() -> str:
    return f"process {os.getpid()} on {socket.gethostname()}"


def _taken(folder: Place, holder: str) -> ValueError:
    return ValueError(
        f"a run's folder must be its own, but {holder or 'another process'} is training in {folder}. Wait for its end, end "
        "it, or start a new run."
    )


class _Lease:
    """The lock of a folder in a bucket: an object that the run's first process changes every few seconds."""

    def __init__(self, folder: BucketPath):
        self._folder, self._lock = folder, folder / LOCK_FILE
        # How the lock begins while it is this run's.
        self.holder = f"{_this_process()}\n{secrets.token_hex(8)}\n"
        self._lost_to = ""

    def take(self, stack: contextlib.ExitStack) -> str:
        before, until = _text(self._lock), time.monotonic() + _STALE_SECS
        while before and time.monotonic() < until:
            time.sleep(_BEAT_SECS / 4)
            now = _text(self._lock)
            if now and now != before:
                raise _taken(self._folder, now.partition("\n")[0])
            before = now
        self._lock.write_bytes(self.holder.encode())
        own = dataclasses.replace(self._lock, patience=no_patience, guard=self.confirm)
        beats = itertools.count()
        stack.callback(_release, own)
        stack.enter_context(
            _every(_BEAT_SECS, lambda: own.write_bytes(f"{self.holder}{next(beats)}\n".encode()))
        )
        return self.holder

    def confirm(self, changed: BucketPath) -> None:
        """Raises TakenOver unless the lock is this run's. Another run takes it while this one is cut off or suspended.

        That run may have ended since, and removed it.
        """
        found = _text(dataclasses.replace(self._lock, patience=changed.patience))
        if not found.startswith(self.holder):
            self._lost_to = found.partition("\n")[0] or f"whoever removed its {LOCK_FILE}"
        self.check()

    def check(self) -> None:
        if self._lost_to:
            raise TakenOver(f"{self._lost_to} has taken the run over")


def _release(lock: BucketPath) -> None:
    with contextlib.suppress(OSError):  # the next run then waits a moment
        lock.unlink()


class TakenOver(OSError):
    """Another run has the lock now."""


def _text(path: BucketPath) -> str:
    try:
        return path.read_bytes().decode(errors="replace")
    except FileNotFoundError:
        return ""


class _WorkingCopy(Held):
    """The small files of a run in a bucket. An object cannot grow, so they are written here, and uploaded anew."""

    def __init__(self, files: Path, folder: BucketPath, lease: _Lease):
        super().__init__(files)
        self._folder, self._lease = dataclasses.replace(folder, guard=lease.confirm), lease
        self._uploaded: dict[str, tuple[int, int]] = {}
        self._one_at_a_time = threading.Lock()

    def begin(self, stack: contextlib.ExitStack) -> str:
        for name in self._folder.names():
            # The folder may hold anything else, too.
            if name in _GO_ON or name.rpartition("/")[0] == KEPT_FOLDER:
                (self.files / name).parent.mkdir(exist_ok=True)
                (self.files / name).write_bytes((self._folder / name).read_bytes())
                self._uploaded[name] = self._stamp(name)
        stack.enter_context(_every(_UPLOAD_SECS, lambda: self.publish(no_patience)))
        return ""

    def _stamp(self, name: str) -> tuple[int, int]:
        found = (self.files / name).stat()
        return found.st_size, found.st_mtime_ns

    def guarded(self, path: Place) -> Place:
        return dataclasses.replace(path, guard=self._lease.confirm) if isinstance(path, BucketPath) else path

    def check(self) -> None:
        self._lease.check()

    def publish(self, patience: Callable[[], float] | None = None) -> None:
        folder = dataclasses.replace(self._folder, patience=patience)
        with self._one_at_a_time:
            for name in names_below(self.files):
                if name.startswith(".") or "/." in name or (self.files / name).is_symlink():
                    continue  # what is being written, and wandb's links
                with contextlib.suppress(FileNotFoundError):  # a tracker has removed it since
                    stamp = self._stamp(name)
                    if self._uploaded.get(name) != stamp:
                        (folder / name).write_bytes((self.files / name).read_bytes())
                        self._uploaded[name] = stamp


@contextlib.contextmanager
def _every(secs: float, work: Callable[[], None]) -> Iterator[None]:
    """Repeats the work in a thread. Its errors are left to the next checkpoint, which meets them too."""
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
