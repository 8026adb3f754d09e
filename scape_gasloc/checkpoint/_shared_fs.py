"""Waits for files to become visible on a network file system, and checks that all hosts share a folder."""

import secrets
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import jax
import psutil

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, write_whole
from scape_gasloc.distributed._consistency import numbered
from scape_gasloc.distributed._host_collectives import from_first, is_first, of_all

_NFS_TIMEOUT_SECS = 90.0  # NFS caches directory entries for up to 60 s
_LOCAL_TIMEOUT_SECS = 10.0
_LOCAL_FS = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay", "apfs")
_POLL_SECS = 0.1


def wait_for_files(folder: Path, sizes: Mapping[str, int], secs: float = _NFS_TIMEOUT_SECS) -> Path | None:
    """Waits until the files are visible on this host at their full sizes. On timeout, returns a missing one."""
    deadline = time.monotonic() + secs
    for name, size in sizes.items():
        while not _exists_with_size(folder / name, size):
            if time.monotonic() > deadline:
                return folder / name
            time.sleep(_POLL_SECS)
    return None


def _exists_with_size(path: Path, size: int) -> bool:
    try:
        return path.stat().st_size >= size
    except OSError:  # also a stale handle of NFS
        return False


def require_shared(folder: Place, on_refusal: Callable[[], None]) -> None:
    """Raises ValueError on all ranks unless they share a writable folder. Rank 0 calls `on_refusal` first."""
    if jax.process_count() == 1:
        return

    def write_marker() -> str:
        name = f".seen-{secrets.token_hex(8)}"
        write_whole(folder / name, b"")
        return name

    name = from_first(write_marker)
    problem = "" if is_first() else _probe_shared_folder(folder, name)
    found = of_all("shared", problem and f"{socket.gethostname()}\n{problem}")
    if is_first():
        (folder / name).unlink(missing_ok=True)
    failures = {index: text.split("\n", 1) for index, text in enumerate(found) if text}
    if failures:
        if is_first():
            on_refusal()
        who = numbered(f"{index} on {host}" for index, (host, _) in failures.items())
        advice = "Give --run.folder on a shared file system, or in a bucket: --run.folder s3://BUCKET/RUN"
        if isinstance(folder, BucketPath):
            advice = "Give all hosts the same endpoint, and keys that may write there"
        raise ValueError(
            f"all hosts must share the run's folder {folder.absolute()}, but for {who} "
            f"{next(iter(failures.values()))[1]}. {advice}."
        )


def _probe_shared_folder(folder: Place, name: str) -> str:
    try:
        if isinstance(folder, BucketPath):
            is_seen = (folder / name).is_file()
        else:
            secs = _LOCAL_TIMEOUT_SECS if _is_on_local_disk(folder) else _NFS_TIMEOUT_SECS
            is_seen = wait_for_files(folder, {name: 0}, secs) is None
        if not is_seen:
            return "a file that process 0 wrote there does not appear"
        probe = folder / f"{name}-{jax.process_index()}"
        write_whole(probe, b"")
        probe.unlink()
    except OSError as error:
        return f"it cannot be written ({error})"
    return ""


def _is_on_local_disk(folder: Path) -> bool:
    mounts = [x for x in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(x.mountpoint)]
    return bool(mounts) and max(reversed(mounts), key=lambda x: len(x.mountpoint)).fstype in _LOCAL_FS
