"""What one host writes, another one sees late on a network file system, and never if the folder is not shared."""

import secrets
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import jax
import psutil

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, write_whole
from scape_gasloc.distributed._facts import numbered
from scape_gasloc.distributed._processes import from_first, is_first
from scape_gasloc.distributed._texts import of_all

_LATE_SECS = 90.0  # NFS keeps what it knows of a folder for up to 60 s
_OWN_DISK_SECS = 10.0
_OWN_DISKS = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay", "apfs")
_LOOK_SECS = 0.1


def unseen(folder: Path, sizes: Mapping[str, int], secs: float = _LATE_SECS) -> Path | None:
    """Waits until this host sees these files of another one at their full sizes. Returns one that it never sees."""
    deadline = time.monotonic() + secs
    for name, size in sizes.items():
        while not _has(folder / name, size):
            if time.monotonic() > deadline:
                return folder / name
            time.sleep(_LOOK_SECS)
    return None


def _has(path: Path, size: int) -> bool:
    try:
        return path.stat().st_size >= size
    except OSError:  # also a stale handle of NFS
        return False


def require_shared(folder: Place, on_refusal: Callable[[], None]) -> None:
    """Raises ValueError in all processes unless each sees what the first one writes into the folder, and can write there.

    on_refusal: is called before that in the first process.
    """
    if jax.process_count() == 1:
        return

    def mark() -> str:
        name = f".seen-{secrets.token_hex(8)}"
        write_whole(folder / name, b"")
        return name

    name = from_first(mark)
    problem = "" if is_first() else _problem(folder, name)
    found = of_all("shared", problem and f"{socket.gethostname()}\n{problem}")
    if is_first():
        (folder / name).unlink(missing_ok=True)
    apart = {index: text.split("\n", 1) for index, text in enumerate(found) if text}
    if apart:
        if is_first():
            on_refusal()
        who = numbered(f"{index} on {host}" for index, (host, _) in apart.items())
        advice = "Give --run.folder on a shared file system, or in a bucket: --run.folder s3://BUCKET/RUN"
        if isinstance(folder, BucketPath):
            advice = "Give all hosts the same endpoint, and keys that may write there"
        raise ValueError(
            f"all hosts must share the run's folder {folder.absolute()}, but for {who} "
            f"{next(iter(apart.values()))[1]}. {advice}."
        )


def _problem(folder: Place, name: str) -> str:
    try:
        if isinstance(folder, BucketPath):
            is_seen = (folder / name).is_file()
        else:
            secs = _OWN_DISK_SECS if _on_own_disk(folder) else _LATE_SECS
            is_seen = unseen(folder, {name: 0}, secs) is None
        if not is_seen:
            return "a file that process 0 wrote there does not appear"
        own = folder / f"{name}-{jax.process_index()}"
        write_whole(own, b"")
        own.unlink()
    except OSError as error:
        return f"it cannot be written ({error})"
    return ""


def _on_own_disk(folder: Path) -> bool:
    mounts = [x for x in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(x.mountpoint)]
    return bool(mounts) and max(reversed(mounts), key=lambda x: len(x.mountpoint)).fstype in _OWN_DISKS
