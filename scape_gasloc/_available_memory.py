"""Finds how much host memory this process can still allocate, within its cgroup limits.

Containers, Slurm and systemd create nested cgroups, each of which may have a limit. A cgroup's usage includes the page
cache, which the kernel reclaims when needed.
"""

import dataclasses
from pathlib import Path

import psutil

_GROUPS, _OWN_GROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def available_bytes() -> int:
    """Returns the available host memory, capped by this process's cgroup limits."""
    return min([psutil.virtual_memory().available, *room_in_groups()])


@dataclasses.dataclass(frozen=True)
class _CgroupFiles:
    """Names a cgroup's memory files, and the page cache counters in its memory.stat."""

    limit: str
    used: str
    cached: tuple[str, str]


_VERSION_2 = _CgroupFiles("memory.max", "memory.current", ("inactive_file", "active_file"))
_VERSION_1 = _CgroupFiles(
    "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file", "total_active_file")
)


def room_in_groups(mounted: Path = _GROUPS, own: Path = _OWN_GROUPS) -> list[int]:
    """Returns the bytes left in each memory-limited cgroup of this process. The list is empty outside Linux."""
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return []
    free = []
    for line in lines:  # number:controllers:path, with neither number nor controllers in version 2
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        top, files = (mounted / "memory", _VERSION_1) if controllers else (mounted, _VERSION_2)
        # The limits of all parents apply too. They also cover a container, which may see the path as its host does,
        # while its own group is mounted at the top.
        group = Path(path.strip("/"))
        free += [_cgroup_free_bytes(top / folder, files) for folder in (group, *group.parents)]
    return [size for size in free if size is not None]


def _cgroup_free_bytes(group: Path, files: _CgroupFiles) -> int | None:
    """Returns the bytes left in one cgroup, or None if it does not exist or has no limit."""
    try:
        limit, used = ((group / name).read_text().strip() for name in (files.limit, files.used))
        if limit == "max":
            return None
        counts = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        reclaimable = sum(int(counts.get(name, 0)) for name in files.cached)
        return max(0, int(limit) - int(used) + reclaimable)
    except OSError, ValueError:
        return None
