"""Writes checkpoints while the run goes on, one at a time, and reports clearly what cannot be written.

One thread hands the copied state to orbax and waits until it is on disk. Another one then computes the checksums, for which
no later save waits. The processes wait for one another through JAX's coordination service, since the devices are busy with
the exchanges of the run.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint as ocp

from scape_gasloc.checkpoint._integrity import seal
from scape_gasloc.distributed._lost import LostPeer, lost_peer
from scape_gasloc.distributed._processes import is_first
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS

_LOOK_SECS = 0.05


class NotWritten(OSError):
    """The run's folder cannot be written. What it held before is undamaged."""


def not_written(folder: Path, steps: Sequence[int], error: BaseException) -> NotWritten | LostPeer:
    """Turns any error of a save into a clear one. `steps` are those of the checkpoints in the folder."""
    if isinstance(error, NotWritten | LostPeer):
        return error
    problem = lost_peer(error) if jax.process_count() > 1 else None
    if problem is not None:
        return LostPeer(f"a checkpoint was not finished by all processes: {problem}")
    last = f"The last checkpoint is that of step {steps[-1]}" if steps else "There is no checkpoint yet"
    locked = getattr(error, "errno", None) in (errno.EROFS, errno.EACCES, errno.EPERM)
    advice = "make it writable" if locked else "make room"
    if isinstance(error, FileNotFoundError):
        advice = "bring it back"
    text = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)[:300]
    return NotWritten(
        f"the run's folder {folder} must be there and writable, with space left, got: {text}. {last}; {advice}, then go on "
        f"with --resume {folder}."
    )


class _Errors(logging.Filter):
    """Catches the errors that orbax logs in its own threads.

    Orbax raises them only once every process has waited for that save, which a process with a full disk never ends. Writes
    that are still under way then outlive their event loop, for which Python would print a traceback each.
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
            self._previous_hook, sys.unraisablehook = sys.unraisablehook, self._unraisable
        self._users += 1

    def end(self) -> None:
        """Reverts one `begin`."""
        self._users -= 1
        if not self._users:
            logging.getLogger("absl").removeFilter(self)
            sys.unraisablehook = self._previous_hook

    def _unraisable(self, unraisable: Any) -> None:
        if str(unraisable.exc_value) != "Event loop is closed":
            self._previous_hook(unraisable)

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.ERROR or not record.exc_info or "orbax" not in record.pathname:
            return True
        self.first = self.first or record.exc_info[1]
        return False  # `Writer.check` reports it in one line


_ERRORS = _Errors()


class Writer:
    """Writes the checkpoints of one run.

    Args:
      folder: RUN/checkpoints.
      steps: returns the saved steps; the one that is being written comes last.
      keep, keep_every: the newest `keep` checkpoints stay, and those of every `keep_every`-th step. 0 disables the latter.
      own: this run alone writes there, and removes what is left of an unfinished save.
    """

    def __init__(
        self, folder: Path, steps: Callable[[], Sequence[int]], *, keep: int, keep_every: int, own: bool
    ):
        self._folder, self._steps = folder, steps
        self._keep, self._keep_every, self._own = keep, keep_every, own
        config_file = folder.parent / "config.json"  # if it vanishes, another folder has taken the run's name
        self._marker = config_file if config_file.is_file() else None
        self._manager: ocp.CheckpointManager | None = None
        self._thread: threading.Thread | None = None
        self._sealing: list[threading.Thread] = []
        self._unfinished: int | None = None
        self._error: BaseException | None = None
        _ERRORS.begin(forget=own)

    @property
    def is_busy(self) -> bool:
        """Whether a save is under way."""
        return self._thread is not None and self._thread.is_alive()

    def begin(
        self, step: int, arrays: Mapping[str, Mapping[str, jax.Array]], meta: Mapping[str, Any]
    ) -> None:
        """Starts to write the arrays of each item by their paths, and `meta` as JSON.

        The arrays must not change until then, and the save before must have ended (`wait`).
        """
        self._unfinished = step
        # A daemon, since in a folder that vanished it may never end, and must not keep the process alive.
        self._thread = threading.Thread(
            target=self._write, args=(step, arrays, meta), name="checkpoint", daemon=True
        )
        self._thread.start()

    def _write(
        self, step: int, arrays: Mapping[str, Mapping[str, jax.Array]], meta: Mapping[str, Any]
    ) -> None:
        try:
            if self._manager is None:
                self._manager = self._open([x for leaves in arrays.values() for x in leaves.values()])
            items = {name: ocp.args.StandardSave(dict(leaves)) for name, leaves in arrays.items()}
            self._manager.save(step, args=ocp.args.Composite(**items, meta=ocp.args.JsonSave(dict(meta))))
            self._manager.wait_until_finished()
            self._unfinished = None
            if is_first():
                self._sealing = [thread for thread in self._sealing if thread.is_alive()]
                self._sealing.append(threading.Thread(target=self._seal, args=(step,), daemon=True))
                self._sealing[-1].start()
        except BaseException as error:  # `check` raises it in the run's own thread
            self._error = error

    def _seal(self, step: int) -> None:
        with contextlib.suppress(OSError):  # the disk is full, or newer checkpoints have replaced this one
            seal(self._folder / str(step))

    def _open(self, arrays: Sequence[jax.Array]) -> ocp.CheckpointManager:
        """Makes orbax's manager for saves of these arrays."""
        count = jax.process_count()
        # If the processes are named, orbax lets them wait without an exchange between devices.
        together = ocp.options.MultiprocessingOptions(
            active_processes=set(range(count)) if count > 1 else None
        )
        # Orbax 1.0 replaces this interface; constraints.txt holds a version that has it.
        options = ocp.CheckpointManagerOptions(
            max_to_keep=self._keep,
            keep_period=self._keep_every or None,
            create=False,
            cleanup_tmp_directories=self._own,
            multiprocessing_options=together,
            # The watchdog decides whether a save hangs. But some of orbax's barriers have a fixed timeout of 300 s, and what
            # fails by them counts as a lost process.
            async_options=ocp.AsyncOptions(timeout_secs=int(AFTER_ALL_SECS)),
        )
        # Compression takes memory in addition to the copy: allow a thirty-second of its size, or what the largest part
        # needs.
        parts = [x.sharding.shard_shape(x.shape) for x in arrays]
        sizes = [math.prod(shape) * x.dtype.itemsize for shape, x in zip(parts, arrays, strict=True)]
        max_bytes = max(max(sizes) + 1, sum(x.nbytes for x in arrays) // 32)
        registry = ocp.handlers.DefaultCheckpointHandlerRegistry()
        handler = _writing_each_part_once(
            save_concurrent_gb=max_bytes / 1e9, multiprocessing_options=together
        )
        registry.add(None, ocp.args.StandardSave, handler)
        registry.add(None, ocp.args.JsonSave, ocp.JsonCheckpointHandler(multiprocessing_options=together))
        return ocp.CheckpointManager(self._folder, options=options, handler_registry=registry)

    def check(self) -> None:
        """Raises NotWritten if a save has failed, or cannot end well. Does not wait."""
        with self.clearly():
            error = self._error or _ERRORS.first
            if error is not None:
                raise error
            if is_first() and not (
                self._folder.is_dir() and (self._marker is None or self._marker.is_file())
            ):
                raise FileNotFoundError("the folder is gone, or another one has its name")

    def wait(self) -> None:
        """Returns once everything is on disk. Raises NotWritten, also where a write would never end."""
        while self.is_busy:
            self.check()
            time.sleep(_LOOK_SECS)
        self.check()

    def wait_for_sums(self) -> None:
        """Returns once the checksums of all checkpoints are written."""
        for thread in self._sealing:
            thread.join()

    @contextlib.contextmanager
    def clearly(self) -> Iterator[None]:
        """Turns any error inside into NotWritten, or into LostPeer if another process did not take part."""
        try:
            yield
        except Exception as error:
            gone = isinstance(error, FileNotFoundError)
            whole = [
                step
                for step in self._steps()
                if step != self._unfinished and (gone or (self._folder / str(step)).is_dir())
            ]
            raise not_written(self._folder.parent, whole, error) from error

    def close(self) -> None:
        """Waits for the save that is under way, however it ends."""
        if self._thread is not None:
            self._thread.join()
        self.wait_for_sums()
        if self._manager is not None:
            self._manager.close()
        _ERRORS.end()


def _writing_each_part_once(**options: Any) -> ocp.StandardCheckpointHandler:
    """A handler by which one process writes each part of an array.

    Orbax would let each replica write a share of it, and cut that out on the device, which takes longer than the rest of a
    save. Its global registry stays as it is: with this handler there, a user's own checkpoints would lose the type of keys.
    """
    types = ocp.type_handlers
    handlers = {kind: types.get_type_handler(kind) for kind in types.supported_types()}
    handlers[jax.Array] = types.ArrayHandler(use_replica_parallel=False)
    standard = ocp.StandardCheckpointHandler(
        **options
    )  # which takes no registry, but is named in the checkpoint
    standard._impl = ocp.PyTreeCheckpointHandler(
        **options, type_handler_registry=types.create_type_handler_registry(*handlers.items())
    )
    return standard
