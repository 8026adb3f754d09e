"""Sets up the run's folder on the hosts that do not share that of rank 0."""

import contextlib
import json
import shutil
from pathlib import Path

import jax

from scape_gasloc import models
from scape_gasloc._files import Place, names_below, write_atomically
from scape_gasloc.checkpoint import runs
from scape_gasloc.checkpoint._disks import Disks, find_disks
from scape_gasloc.checkpoint._run_lock import acquire_file_lock
from scape_gasloc.checkpoint._scattered import blocks_of
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.report.metrics import METRICS_FILE
from scape_gasloc.train._setup import Setup

_PIECE_BYTES = 1 << 24


def set_up_folders(setup: Setup, folder: Place, resume: bool, stack: contextlib.ExitStack) -> Disks:
    """Finds out which hosts share the run's folder, and returns that grouping.

    On each disk other than rank 0's, it locks the folder until `stack` closes, and writes the run's settings
    if they are missing. If a host cannot use the folder, all ranks raise ValueError, and rank 0 removes the
    folder of a new run.
    """

    def lock() -> None:
        if not is_first() and isinstance(folder, Path):  # Rank 0 has its lock already.
            if not resume:
                runs._require_unused(folder)
            acquire_file_lock(folder, stack)

    try:
        disks = find_disks(folder)
        if disks.are_separate:
            _require_whole_model(setup, disks)
            disks.on_each(lock)
            if disks.is_primary and not (folder / CONFIG_FILE).exists():
                runs.save_config(setup.for_all_hosts or setup.config, folder)
    except ValueError:
        if is_first() and not resume:
            runs.discard(folder)
        raise
    return disks


def copy_tokenizer(folder: Path, disks: Disks) -> None:
    """Sends the tokenizer that rank 0 keeps to the disks without one. A host that joins later could not make the same."""
    kept, partial = folder / KEPT_FOLDER, folder / f".{KEPT_FOLDER}"
    if not disks.are_separate:
        return
    answers = disks.on_each(lambda: "" if kept.is_dir() else "missing")
    if "missing" not in answers:
        return

    def read_files() -> str:  # Latin-1 maps every byte to a character.
        return json.dumps({name: (kept / name).read_bytes().decode("latin-1") for name in names_below(kept)})

    files = json.loads(from_first(read_files))
    if files and disks.is_primary and not kept.is_dir():
        # The folder gets its name only when it is complete.
        shutil.rmtree(partial, ignore_errors=True)
        for name, text in files.items():
            write_atomically(partial / name, text.encode("latin-1"))
        partial.rename(kept)


class LogMirror:
    """Copies rank 0's metrics.jsonl to the other disks, so that the run keeps its history if that host is lost."""

    def __init__(self, folder: Path, disks: Disks):
        self._path, self._disks, self._sent_bytes = folder / METRICS_FILE, disks, 0

    def update(self) -> None:
        """Sends what is new since the last call. All processes must call it."""
        if not self._disks.are_separate:
            return
        while True:
            piece = from_first(self._read_piece).encode("latin-1")
            if self._disks.is_primary and not is_first():
                self._write_piece(piece)
            self._sent_bytes += len(piece)
            if len(piece) < _PIECE_BYTES:
                return

    def _read_piece(self) -> str:
        with self._path.open("rb") as file:
            file.seek(self._sent_bytes)
            return file.read(_PIECE_BYTES).decode("latin-1")

    def _write_piece(self, piece: bytes) -> None:
        # In place, so that a host that is killed meanwhile keeps the rest of its copy.
        self._path.touch()
        with self._path.open("r+b") as file:
            file.seek(self._sent_bytes)
            file.write(piece)
            if len(piece) < _PIECE_BYTES:  # the last one
                file.truncate()


def _require_whole_model(setup: Setup, disks: Disks) -> None:
    """Refuses a run whose model could not be exported, since no disk would have all of it."""

    def is_on_first_disk(x: jax.ShapeDtypeStruct, sharding: jax.sharding.Sharding) -> bool:
        leaf = jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
        return blocks_of(leaf, disks.ranks_with(0)) == blocks_of(leaf, range(jax.process_count()))

    params = models.abstract_params(setup.model)
    leaves_on_first_disk = jax.tree.map(
        is_on_first_disk, params, jax.tree.broadcast(setup.param_shardings, params)
    )
    if setup.config.optimizer.sharded or not jax.tree.all(leaves_on_first_disk):
        raise ValueError(
            "hosts over which the parameters are sharded must share the run's folder, but these have separate disks. Give "
            "--run.folder on a shared file system, or in a bucket: --run.folder s3://BUCKET/RUN."
        )
