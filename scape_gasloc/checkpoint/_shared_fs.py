"""Waits for files to become visible on a network file system."""

import time
from collections.abc import Mapping
from pathlib import Path

import psutil

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place

_NFS_TIMEOUT_SECS = 90.0  # NFS caches directory entries for up to 60 s
_LOCAL_TIMEOUT_SECS = 2.0  # this host may serve the disk to the writer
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


def sees(folder: Place, name: str) -> bool:
    """Returns whether a file that another process has written appears here, within the file system's usual delay."""
    if isinstance(folder, BucketPath):
        return (folder / name).is_file()
    secs = _LOCAL_TIMEOUT_SECS if _is_on_local_disk(folder) else _NFS_TIMEOUT_SECS
    return wait_for_files(folder, {name: 0}, secs) is None


def _is_on_local_disk(folder: Path) -> bool:
    mounts = [x for x in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(x.mountpoint)]
    return bool(mounts) and max(reversed(mounts), key=lambda x: len(x.mountpoint)).fstype in _LOCAL_FS
