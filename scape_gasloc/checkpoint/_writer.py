"""Writes checkpoints asynchronously, one at a time, and explains write failures.

Each process writes its shards in a thread. Rank 0 then commits the checkpoint (`_stores`) and removes older ones. The
processes synchronize through JAX's coordination service, since the devices are busy with the run's collectives.
"""

import contextlib
import dataclasses
import errno
import itertools
import json
import logging
import math
import secrets
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from _scape_common.hosts.texts import broadcast_text, gather_text, of_all
from scape_gasloc import _buckets
from scape_gasloc._buckets import BucketError, BucketPath
from scape_gasloc._files import Place, names_below
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.checkpoint import _integrity, _local_shards
from scape_gasloc.checkpoint._arrays import PART
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.checkpoint._run_lock import LockedFolder, TakenOver
from scape_gasloc.checkpoint._stores import open_store
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.distributed._peer_errors import LostPeer, lost_peer

_POLL_SECS = 0.05
Arrays = Mapping[str, Mapping[str, jax.Array]]  # by item, and then by path


class NotWritten(OSError):
    """The run's folder cannot be written. What it held before is undamaged."""


def explain_save_error(
    folder: Place, steps: Sequence[int], error: BaseException, then: str = ""
) -> NotWritten | LostPeer:
    """Returns an error for the user that says why the run cannot be saved, and how to go on.

    `steps` are the checkpoints that the run has. `then` replaces the default advice to continue with
    --resume.
    """
    if isinstance(error, NotWritten | LostPeer):
        return error
    problem = lost_peer(error) if jax.process_count() > 1 else None
    if problem is not None:
        return LostPeer(f"a checkpoint was not finished by all processes: {problem}")
    last = f"The last checkpoint is that of step {steps[-1]}" if steps else "There is no checkpoint yet"
    is_read_only = getattr(error, "errno", None) in (errno.EROFS, errno.EACCES, errno.EPERM)
    advice = "make it writable" if is_read_only else "make room"
    if isinstance(error, FileNotFoundError):
        advice = "bring it back"
    text = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)[:300]
    next_step = then or f"continue with --resume {quote_path(folder)}"
    resume = f"then {next_step}."
    if isinstance(error, TakenOver):
        return NotWritten(f"this process no longer trains in {folder}: {text}.")
    if isinstance(error, BucketError):
        return NotWritten(f"the run cannot be saved: {error}. {last}; check the bucket, {resume}")
    what = f"the run's folder {folder}"
    if isinstance(folder, BucketPath):
        what = f"the temporary folder {tempfile.gettempdir()} (TMPDIR), through which files go to {folder},"
    return NotWritten(f"{what} cannot be written: {text}. {last}; {advice}, {resume}")


class _OrbaxErrorFilter(logging.Filter):
    """Catches the errors that orbax logs in its own threads.

    Orbax raises them only after all writes end, which on a full disk may be never. Orphaned writes' tracebacks are hidden.
    """

    def __init__(self) -> None:
        super().__init__()
        self.first: BaseException | None = None
        self._users = 0
        self._previous_hook = sys.unraisablehook

    def begin(self, forget: bool) -> None:
        """Starts to catch errors, once for each user. `forget` drops the error of another run."""
        if forget or not self._users:
            self.first = None
        if not self._users:
            logging.getLogger("absl").addFilter(self)
            self._previous_hook, sys.unraisablehook = sys.unraisablehook, self._unraisable_hook
        self._users += 1

    def end(self) -> None:
        """Stops catching Orbax's errors once every `begin` has been matched."""
        self._users -= 1
        if not self._users:
            logging.getLogger("absl").removeFilter(self)
            sys.unraisablehook = self._previous_hook

    def _unraisable_hook(self, unraisable: Any) -> None:
        if str(unraisable.exc_value) != "Event loop is closed":
            self._previous_hook(unraisable)

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.ERROR or not record.exc_info or "orbax" not in record.pathname:
            return True
        self.first = self.first or record.exc_info[1]
        return False  # `Writer.check` reports it in one line


_ERRORS = _OrbaxErrorFilter()


class Writer:
    """Writes the checkpoints of one run.

    `folder` is RUN/checkpoints. `steps` returns the saved steps, with the one that is being written last. `keep` and
    `keep_every` say which ones stay. `own` says that this run is the only writer, and `locked` is its lock.
    """

    def __init__(
        self,
        folder: Place,
        steps: Callable[[], Sequence[int]],
        *,
        keep: int,
        keep_every: int,
        own: bool,
        locked: LockedFolder | None = None,
    ):
        self._folder, self._steps, self._locked = folder, steps, locked
        self._keep, self._keep_every = keep, keep_every
        self._disks = locked.disks if locked else Disks()
        # If the run's config.json vanishes, another folder has taken the run's name.
        settings = folder.parent / "config.json"
        self._marker = settings if isinstance(settings, Path) and settings.is_file() else None
        # All processes share this name, which tells their unfinished files from those of an earlier start.
        self._attempt = from_first(lambda: secrets.token_hex(4))
        if isinstance(folder, BucketPath):
            folder = dataclasses.replace(folder, patience=self._retry_timeout)
        self._store = open_store(folder, self._attempt)
        # The latest save: its thread, its step until that is committed, whether training waits for it, and its failure.
        self._thread: threading.Thread | None = None
        self._unfinished: int | None = None
        self._is_awaited = False
        self._error: BaseException | None = None
        _ERRORS.begin(forget=own)

    def _retry_timeout(self) -> float:
        """Returns how long to retry through a bucket outage: forever, unless training is waiting for the save."""
        return _buckets.PATIENCE_SECS if self._is_awaited else math.inf

    @property
    def is_busy(self) -> bool:
        """Returns whether a save is in progress."""
        return self._thread is not None and self._thread.is_alive()

    def begin(
        self, step: int, arrays: Arrays, meta: Mapping[str, Any], also_keep: Collection[int] = ()
    ) -> None:
        """Starts to write the arrays of each item by their paths, and `meta` as JSON.

        The arrays must not change until then, and the save before must have ended (`wait`).
        """
        self._unfinished, self._is_awaited = step, False
        # A daemon, since in a folder that vanished it may never end, and must not keep the process alive.
        self._thread = threading.Thread(
            target=self._save, args=(step, arrays, meta, also_keep), name="checkpoint", daemon=True
        )
        self._thread.start()

    def _save(self, step: int, arrays: Arrays, meta: Mapping[str, Any], also_keep: Collection[int]) -> None:
        """Writes this process's shards in the background thread. Rank 0 then commits them and prunes old checkpoints."""
        store, disks = self._store, self._disks
        ranks = disks.ranks_with(jax.process_index())
        process = ranks.index(jax.process_index())  # counted on this disk
        if disks.are_separate:
            meta = {**meta, "attempt": self._attempt}  # by which a resume knows the parts of one checkpoint
        try:
            staged = store.staging_dir(step, process)
            _local_shards.write(staged, arrays, meta, disks)
            # The first process of a disk supplies all its files, and the others only their databases.
            names = (name for name in names_below(staged) if process == 0 or f"/{PART}" in name)
            sums = _integrity.checksum_files(staged, names)
            store.deliver(step, process, sums)
            gather = of_all if disks.are_separate else gather_text  # to all primaries, or to rank 0
            texts = gather("checkpoint", json.dumps(sums))
            sums_by_rank = [json.loads(texts[rank]) for rank in ranks] if disks.is_primary else []
            self._commit_and_prune(step, sums_by_rank, also_keep)
        except BaseException as error:  # `check` raises it in the training thread
            self._error = error

    def _commit_and_prune(
        self, step: int, sums_by_rank: Sequence[_integrity.Sums], also_keep: Collection[int]
    ) -> None:
        """Commits the checkpoint and removes old ones, on each disk by its lowest rank. All processes must call it.

        Rank 0 commits last and prunes first, so that whenever the run is killed, every disk has rank 0's checkpoints.
        """
        leads_other_disk = self._disks.is_primary and not is_first()
        if leads_other_disk:
            self._store.commit(step, sums_by_rank)
        if self._disks.are_separate:
            gather_text("checkpoint", "committed")  # Rank 0 waits here for the others.
        if is_first():
            if self._locked is not None:  # a run that resumes from here finds its metrics up to this step
                self._locked.publish(self._retry_timeout)
            self._store.commit(step, sums_by_rank)
            self._unfinished = None
            self._prune(also_keep)
        broadcast_text("checkpoint", "counts")  # The others wait here for rank 0.
        self._unfinished = None
        if leads_other_disk:
            self._prune(also_keep)

    def _prune(self, also_keep: Collection[int]) -> None:
        """Removes all checkpoints but the newest `keep`, the milestones of `keep_every` and those in `also_keep`."""
        for before, old in itertools.pairwise([0, *self._store.committed_steps()[: -self._keep]]):
            # Rounds end between the multiples of keep_every, so the first checkpoint from each multiple on stays.
            is_milestone = self._keep_every and old // self._keep_every > before // self._keep_every
            if old not in also_keep and not is_milestone:
                self._store.remove(old)

    def check(self) -> None:
        """Raises NotWritten if a save has failed or is bound to. Does not block."""
        with self.explaining_errors():
            error = self._error or _ERRORS.first
            if error is not None:
                raise error
            if self._locked is not None:
                self._locked.check()
            if self._disks.is_primary and isinstance(self._folder, Path):
                was_replaced = self._marker is not None and not self._marker.is_file()
                if was_replaced or not self._folder.is_dir():
                    raise FileNotFoundError("the folder is gone, or another one has its name")

    def wait(self) -> None:
        """Returns once everything is on disk. Raises NotWritten, also where a write would never end."""
        self._is_awaited = True
        while self.is_busy:
            self.check()
            time.sleep(_POLL_SECS)
        self.check()

    @contextlib.contextmanager
    def explaining_errors(self, then: str = "") -> Iterator[None]:
        """Turns any error inside into NotWritten, or into LostPeer if another process did not take part."""
        try:
            yield
        except Exception as error:
            # The message names the last checkpoint. A folder that has vanished, or a bucket, is not asked for it.
            cannot_check = isinstance(error, FileNotFoundError) or isinstance(self._folder, BucketPath)
            finished = (step for step in self._steps() if step != self._unfinished)
            intact = [step for step in finished if cannot_check or (self._folder / str(step)).is_dir()]
            raise explain_save_error(self._folder.parent, intact, error, then) from error

    def close(self) -> None:
        """Waits for the save that is under way, however it ends."""
        self._is_awaited = True
        if self._thread is not None:
            self._thread.join()
        self._store.close()
        _ERRORS.end()
